"""Unrolled and masked losses, the scale of the change and averaged weights, against plain torch."""

import numpy as np
import pytest
import torch
from torch import nn

from learners.components.change_scale import change_scale
from learners.learner import TorchLearner
from learners.optimizers import SGD
from learners.supervised import Supervised
from workflow.data.types import Batch

RNG = np.random.default_rng(0)
FRAMES, FORCING = RNG.normal(size=(4, 5, 8)).astype("f4"), RNG.normal(size=(4, 3, 8)).astype("f4")
UNROLLED = {"input": np.hstack([FRAMES[:, :2], FORCING]), "target": FRAMES[:, 2:, None]}
ONE_STEP = {"input": UNROLLED["input"][:, :3], "target": FRAMES[:, 2:3]}


def network():
    return nn.Conv1d(3, 1, 3, padding=1)


def learner(ema=None, **options):
    model = Supervised(network=network, input_frames=2, **options)
    return TorchLearner(name="a", model=model, optimizer=SGD(lr=0.1), seed=0, ema=ema)


def batch(arrays, seed=0):
    return Batch(step=seed, part=0, arrays=arrays, sample_keys=(), from_now=0, seed=seed)


def gradients(steps, *, detach=False, cells=slice(None)):
    """Return the flat gradient of each step's loss. Other cells than `cells` are zero."""
    torch.manual_seed(0)
    net, mask, found = network(), torch.zeros(8), []
    mask[cells] = 1
    frames, forcing = torch.tensor(FRAMES) * mask, torch.tensor(FORCING)
    old, new = frames[:, 0], frames[:, 1]
    for k in range(steps):
        old, new = (old.detach(), new.detach()) if detach else (old, new)
        old, new = new, net(torch.stack([old, new, forcing[:, k]], dim=1))[:, 0] * mask
        loss = (new - frames[:, k + 2])[:, cells].square().mean()
        parts = torch.autograd.grad(loss, net.parameters(), retain_graph=True)
        found.append(torch.cat([part.ravel() for part in parts]))
    return torch.stack(found)


@pytest.mark.parametrize("land", [0, 3])
def test_the_unrolled_gradient_is_that_of_a_plain_loop_over_the_valid_cells(land):
    arrays = {name: array.copy() for name, array in UNROLLED.items()}
    arrays["input"][:, :2, :land] = arrays["target"][..., :land] = np.nan
    flat = learner().backward(batch(arrays))[1][:10]
    torch.testing.assert_close(flat, gradients(3, cells=slice(land, None)).mean(0))


def test_pushforward_takes_the_gradient_of_one_step_from_the_models_own_state():
    one, expected = learner(pushforward=True), gradients(3, detach=True)
    flats = [one.backward(batch(UNROLLED, seed))[1][:10] for seed in range(12)]
    distances = torch.cdist(torch.stack(flats), expected).min(dim=1)
    assert distances.values.max() < 1e-5
    assert set(distances.indices.tolist()) == {0, 1, 2}


def test_noise_reaches_only_the_frames_and_only_in_training():
    seen, one = [], learner(noise=0.1)
    one._network.register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0].numpy().copy()))
    for seed in (0, 0, 1):
        one.backward(batch(ONE_STEP, seed))
    one.evaluate(ONE_STEP)
    first, again, other, validation = np.array(seen) - ONE_STEP["input"]
    assert first[:, :2].std() == pytest.approx(0.1, rel=0.3)
    assert np.array_equal(first, again)
    assert not np.array_equal(first, other)
    assert not first[:, 2].any()
    assert not validation.any()


def test_a_tiny_change_is_predicted_in_its_own_scale():
    arrays = {**ONE_STEP, "target": FRAMES[:, 1:2] + 1e-3 * FORCING[:, :1]}
    one = learner(predict_change=True)
    for step in range(60):
        one.step(step, one.backward(batch(arrays, step))[1])
    scale = change_scale(one._network, torch.zeros(1, 1)).item()
    assert scale == pytest.approx(1e-3 * np.sqrt(np.mean(FORCING[:, 0] ** 2)), rel=1e-3)
    np.testing.assert_allclose(one.predict(arrays)["target"], arrays["target"], atol=2e-5)


def test_validation_uses_the_average_and_training_the_weights():
    one, plain = learner(ema=0.3), learner()
    average = plain.state()["weights/weight"]
    for step, decay in enumerate([1 / 10, 2 / 11, 3 / 12, 0.3, 0.3]):
        for each in (one, plain):
            each.step(step, each.backward(batch(UNROLLED))[1])
        average = decay * average + (1 - decay) * plain.state()["weights/weight"]
        loss, state = one.evaluate(ONE_STEP), one.state()
        (one := learner(ema=0.3)).load_state(state)
    assert one.digest() == plain.digest()
    np.testing.assert_allclose(state["average/weight"], average, rtol=1e-5)
    weights = {f"weights/{name}": state[f"average/{name}"] for name in ("weight", "bias")}
    assert loss == plain.evaluate(ONE_STEP, weights) != plain.evaluate(ONE_STEP)

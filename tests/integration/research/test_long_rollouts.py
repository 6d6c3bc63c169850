"""Greedy segments against plain PyTorch, and the two forms of the Legendre memory."""

from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import billow
from benchmarks.learning.long_rollouts import activation_bytes
from learners.components.field_memory import RecurrentMemory, with_memory
from learners.supervised import Supervised
from tests.integration.inference.cases import infer
from tests.integration.research import kit
from tests.integration.research.kit import ALPHA, NEXT, config, run, write_set

KEY = "prediction/target"
UNET = {"use": "learners.unet:UNet", "channels": 1, "history": 3, "extra_channels": 1, "levels": 0}


def network():
    return nn.Sequential(nn.Conv1d(2, 64, 3, padding=1), nn.Tanh(), nn.Conv1d(64, 1, 1))


def test_segments_give_the_truncated_gradient_once_and_hold_one_segment():
    frames = torch.randn(3, 13, 8, generator=torch.Generator().manual_seed(0))
    frames[:, 8:] *= 3
    arrays = {"input": frames[:, :2], "target": frames[:, 2:, None]}
    whole, greedy = (Supervised(network=network, segment=n, input_frames=2) for n in (None, 2))
    net = greedy.build()
    state, losses = frames[:, :2], torch.zeros(6)
    for step in range(11):
        state = state if step % 2 else state.detach()
        state = torch.cat([state[:, 1:], net(state)], dim=1)
        losses[step // 2] += (state[:, 1] - frames[:, 2 + step]).square().mean() / 11
    total, weights = losses.sum(), (losses[0] / losses).detach().clamp(max=1)
    assert weights.min() < 0.5
    expected = torch.autograd.grad(3 * weights @ losses, [*net.parameters()])
    arrivals = []
    net[0].weight.register_post_accumulate_grad_hook(arrivals.append)
    found = greedy.losses(net, arrays, torch.Generator())["total"]
    (3 * found).backward()
    torch.testing.assert_close([found, *(p.grad for p in net.parameters())], [total, *expected])
    assert len(arrivals) == 1

    def peak(model):
        return activation_bytes(lambda: model.losses(net, arrays, torch.Generator()), net)

    assert peak(greedy) < 0.22 * peak(whole)


@pytest.mark.parametrize(("order", "frames"), [(1, 3), (3, 16), (15, 64)])
def test_the_recurrent_form_equals_the_parallel_one_after_any_history(order, frames):
    history = np.random.default_rng(0).normal(size=(2, 3 * frames * 2, 5))
    history[:, ::5, 0] = np.nan
    state = RecurrentMemory(order=order, frames=frames, means=np.zeros(2)).start(history)
    recurrent, parallel = (
        with_memory(torch.tensor(x).nan_to_num(), order=order, frames=x.shape[1] // 2, channels=2)
        for x in (state, history[:, -2 * frames :])
    )
    assert recurrent.shape == (2, 2 * (order + 1), 5)
    torch.testing.assert_close(recurrent, parallel, atol=5e-4, rtol=0)
    assert parallel[:, :-2].std() > 0.03


def both(stride=1, **producer):
    window = {**NEXT, "history": 8, "unroll": 3, "stride": stride}
    options = {"memory": 2, "segment": 2, "predict_change": True}
    producer["outputs"] = 10 * stride + 6
    return config(window, ALPHA, network=UNET, producer=producer, **options)


def windowed(model, frames):
    inputs = np.concatenate([frames, np.full_like(frames[:1], 0.1)])
    return model.predict({"input": inputs[None]})["target"][0, 0]


@pytest.mark.medium
@pytest.mark.parametrize("stride", [1, 2])
def test_rollout_and_infer_agree_with_the_windows_of_training(stride):
    whole = run(both(stride), out="whole")
    run(both(stride), "limits.max_steps=5")
    resumed = billow.resume("run", "limits={}", inline=True).summary
    assert resumed["weights_digest"] == whole["weights_digest"]
    model, truth = kit.exported(), write_set(outputs=26)
    assert kit.evaluated("model.safetensors", "--on", "set.bp5")["samples"] == 26 - 8 * stride
    frames = truth[:8]
    for _ in range(10):
        frames = np.concatenate([frames, windowed(model, frames[-8:])[None]])
    found = model.rollout(truth[None, :8], 10, parameters={"alpha": 0.1})
    np.testing.assert_allclose(found[0, :, 0], frames[8:], atol=1e-3)
    steps = infer("model.safetensors", "set.bp5", Path("out.bp5"))
    predicted = {int(s["iteration"]): s[KEY] for s in steps if KEY in s}
    assert list(predicted) == list(range(8 * stride, 26))
    for end, values in predicted.items():
        expected = windowed(model, truth[end - 8 * stride : end : stride])
        np.testing.assert_allclose(values.reshape(4, 6), expected, atol=1e-4)


@pytest.mark.slow
def test_on_ray_with_large_frames_and_as_onnx(ray_session):
    settings = both(shape=[128, 300])
    inline = run(settings, "learners.count=2", out="inline")
    assert (
        run(settings, "learners.count=2", inline=False)["weights_digest"]
        == inline["weights_digest"]
    )
    state = write_set(shape=[128, 300])[None]
    models = kit.exported(), kit.exported("run", "model.onnx")
    frames = [model.rollout(state, 3, parameters={"alpha": 0.1}) for model in models]
    np.testing.assert_allclose(*frames, atol=1e-3)


@pytest.mark.parametrize("option", ["memory=7", "memory=0", "segment=4", "pushforward=true"])
def test_impossible_settings_are_refused(option):
    with pytest.raises(billow.ConfigError, match=option.partition("=")[0]):
        run(both(), f"learners.model.{option}")

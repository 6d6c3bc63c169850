"""Pipeline stages against an unsplit learner and against gradients written out in NumPy."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file

from learners.autoencoder import PointCloudVAE
from learners.learner import TorchLearner
from learners.mixture import CloudMixture
from learners.optimizers import SGD, Adam
from learners.stages import threshold
from learners.stages.checks import check_model
from learners.stages.heads import apply_head, head_shape
from learners.torch_optim import Scheduled, from_config
from tests.support.plugins.staged_models import MOMENTUM, Pipelines, batch, supervised
from workflow.config.schema import StagesConfig
from workflow.data.plugins import Call
from workflow.errors import ConfigError

RELEASED = Path(__file__).parents[2] / "released" / "stages-format-1"
MODELS = {
    **{name: supervised(name) for name in ("Residual", "Tied", "Sequence", "Spectral")},
    "autocast": supervised("linear", {"autocast": "bf16"}),
    "mixture": CloudMixture(points=4),
    "cache": supervised("odd", how="cache"),
    "vae": PointCloudVAE(points=5, features=6, encoder=(8, 8), decoder=(8,), latent=4),
}


def unsplit(model, optimizer, steps, parts=4):
    learner = TorchLearner(name="whole", model=model, optimizer=optimizer, seed=1)
    for step in range(steps):
        total = sum(learner.backward(batch(step, part))[1].double() for part in range(parts))
        learner.step(step, (total / parts).float())
    return learner.state()


def assert_same(ours, theirs, tolerance=0.0):
    assert ours.keys() == theirs.keys()
    for name in theirs:
        np.testing.assert_allclose(ours[name], theirs[name], tolerance, tolerance, err_msg=name)


@pytest.mark.medium
@pytest.mark.parametrize("name", MODELS)
def test_sync_equals_unsplit_training_also_when_rerouted(name):
    pipelines = Pipelines(MODELS[name], count=3, pipelines=2, parts=3)
    pipelines.train(1)
    assert_same(pipelines.train(2, dead=[0, 4, 5]), unsplit(MODELS[name], MOMENTUM, 3, 3), 1e-5)


@pytest.mark.medium
@pytest.mark.parametrize("layer", ["blocks.0.2", "blocks.1.3", "last"])
def test_a_cut_inside_a_block_gives_the_same_bits(layer):
    model, adam = MODELS["Residual"], Adam(lr=0.01, weight_decay=0.1, parts={"last": 0.5})
    assert_same(Pipelines(model, adam, split_at=[layer]).train(3), unsplit(model, adam, 3))


@pytest.mark.medium
@pytest.mark.parametrize("use", ["torch.optim:AdamW", "torch.optim:Adagrad"])
def test_clipping_and_schedules_act_as_on_the_whole_model(use):
    optimizer = Scheduled(
        optimizer=from_config({"use": use, "lr": 0.01, "clip_norm": 0.01}, "optimizer"),
        schedule=Call.of({"use": "torch.optim.lr_scheduler:ExponentialLR", "gamma": 0.5}, "lr"),
    )
    pipelines = Pipelines(model := supervised("linear"), optimizer, count=3, pipelines=2)
    check_model(model, optimizer, pipelines.config)
    pipelines.train(2, dead=[1])
    assert_same(pipelines.train(2), unsplit(model, optimizer, 4), 1e-7)


def test_stale_uses_old_weights_forward_and_new_weights_backward():
    pipelines = Pipelines(supervised("linear"), SGD(lr=0.5), parts=1, count=3, schedule="stale")
    history = [[pipelines.states[0][0][f"weights/{i}.weight"] for i in range(3)]]
    for step in range(6):
        x, target = (batch(step, 0).arrays[name].reshape(-1, 6) for name in ("input", "target"))
        inputs, new = [], []
        for stage in range(3):
            inputs.append(x)
            x = x @ history[max(0, step - (2 - stage))][stage].T
        gradient = 2 * (x - target) / x.size
        for weight in reversed(history[step]):
            new.insert(0, weight - 0.5 * gradient.T @ inputs.pop())
            gradient = gradient @ weight
        history.append(new)
    state = pipelines.train(6)
    for i, weight in enumerate(history[-1]):
        np.testing.assert_allclose(state[f"weights/{i}.weight"], weight, atol=1e-6)


@pytest.mark.parametrize(("schedule", "parts"), [("stale", 2), ("stale", 5), ("greedy", 3)])
@pytest.mark.slow
def test_neither_blocks_nor_routes_change_the_result(schedule, parts):
    settings = {"count": 3, "pipelines": 2, "parts": parts, "schedule": schedule}
    whole, pieces = (Pipelines(MODELS["Residual"], **settings) for _ in range(2))
    for steps, dead in [(1, []), (3, [1]), (1, [0, 5])]:
        pieces.train(steps, dead=dead)
    assert_same(state := pieces.train(1), whole.train(6))
    assert state["weights/blocks.0.1.num_batches_tracked"] == 6


@pytest.mark.medium
@pytest.mark.parametrize("schedule", ["stale", "greedy"])
def test_training_continues_from_the_released_format(schedule):
    fresh, resumed = (Pipelines(supervised("linear"), schedule=schedule) for _ in range(2))
    state, extras = (
        load_file(RELEASED / f"{schedule}-{n}.safetensors") for n in ("state", "extras")
    )
    resumed.states, resumed.steps = [(state, extras), (state, {})], 3
    assert_same(resumed.train(2), fresh.train(5), 1e-6)


def test_only_the_overloaded_peer_defers_weight_gradients_into_its_bubbles():
    pipelines = Pipelines(supervised("linear"), pipelines=2, parts=8)
    pipelines.train(1, dead=[3])
    assert [report.deferred for report in pipelines.reports] == [0, 8, 0]
    assert pipelines.reports[1].in_bubbles > 0


@pytest.mark.medium
def test_greedy_learns_without_backward_traffic_or_influence_of_later_stages():
    settings = {"parts": 1, "schedule": "greedy", "split_at": ["1"]}
    short, long = (
        Pipelines(supervised("linear", layers=n), Adam(lr=0.05), **settings) for n in (2, 3)
    )
    key = "weights/0.weight"
    initial, trained = short.states[0][0][key], short.train(60)[key]
    assert np.array_equal(trained, long.train(60)[key])
    assert not np.allclose(trained, initial)
    first, last = short.reports
    assert (first.sent_bytes, last.sent_bytes) == ({"forward": 60 * 4 * 30 * 4}, {})
    assert last.losses[59, 0]["total"] < 0.2 * last.losses[0, 0]["total"]


@pytest.mark.parametrize("output", [(4,), (4, 3), (4, 5, 6), (4, 2, 8, 8)])
@pytest.mark.parametrize("activation", [(), (4, 7), (4, 5, 9), (1, 4, 7), (4, 30, 4, 4), (3, 3)])
def test_a_head_maps_any_activation_to_the_output(activation, output):
    head = torch.ones(head_shape(activation, output))
    assert apply_head(head, torch.ones(activation), output).shape == output


def test_the_threshold_keeps_each_rows_largest_values_and_their_gradients():
    x = torch.tensor([[1.0, -5, 2, 0], [0.4, 0.1, 0.2, -0.3]], requires_grad=True)
    mask = torch.tensor([[0.0, 1, 1, 0], [1, 0, 0, 1]])
    received = threshold.expand(*threshold.compress(x, 0.5), x.shape)
    received.sum().backward()
    assert torch.equal(received, x * mask)
    assert torch.equal(x.grad, mask)


def test_compression_sends_the_kept_values_and_one_bit_per_activation():
    pipelines = Pipelines(supervised("linear"), parts=1, activation_density=0.2)
    pipelines.train(1)
    sent = [report.sent_bytes for report in pipelines.reports]
    assert sent == [{"forward": 24 * 4 + 120 // 8}, {"backward": 24 * 4}]


def test_equal_layers_are_divided_evenly_and_a_stage_holds_only_its_own():
    pipelines = Pipelines(supervised("linear", layers=6), count=3)
    pipelines.train(1)
    assert pipelines.split.layers == ["2", "4"]
    held = {key.split("/")[1] for key in pipelines.states[1][0]}
    assert held == {"2.weight", "3.weight", "last_step"}


@pytest.mark.parametrize(
    ("how", "why"),
    [
        ("branch", "depend on the values"),
        ("mask", "depend on the values"),
        ("numpy", "NumPy"),
        ("function", "autograd function Reverse"),
        ("random", "without torch"),
        ("seed", "reads the seed"),
        ("constant", "in place"),
        ("first", "first call differs"),
        ("memory", "previous batch"),
        ("counter", "attribute 'calls'"),
        ("buffer", "replaces '1.mean'"),
        ("clamp", "changes a parameter"),
        ("derivative", "derivatives"),
    ],
)
def test_a_layer_that_cannot_be_replayed_is_named(how, why):
    with pytest.raises(ConfigError, match=rf"layer '1' \(Odd\) cannot be split.*{why}"):
        Pipelines(supervised("odd", how=how))


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ({"count": 9}, "at most 8.*'first'"),
        ({"split_at": ["first"]}, "'first': a stage would have no parameters"),
        ({"split_at": ["unused"]}, "'unused': the forward pass does not use it"),
        ({"count": 3, "split_at": ["last", "blocks"]}, "'blocks': it runs before"),
    ],
)
def test_impossible_cuts_are_refused(settings, why):
    with pytest.raises(ConfigError, match=why):
        Pipelines(MODELS["Residual"], **settings)


def log_loss(output, target):
    return (output.abs().log() - target).square().mean()


def test_greedy_refuses_a_loss_that_a_linear_head_cannot_feed():
    with pytest.raises(ConfigError, match="undefined for 0"):
        Pipelines(supervised("linear", {"loss": log_loss}), schedule="greedy")


def test_two_stages_hold_at_most_six_tenths_of_an_unsplit_steps_tensors():
    pipelines = Pipelines(supervised("linear", layers=16), Adam(lr=0.01))
    pipelines.train(1)
    weights, activations = 16 * 36 * 4, 16 * 4 * batch(0, 0).arrays["input"].nbytes
    for report in pipelines.reports:
        assert 2 * weights < report.memory_bytes <= 0.6 * (4 * weights + activations)


class Normalised(torch.optim.SGD):
    def step(self):
        torch.nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 1.0)
        super().step()


def test_an_optimizer_that_couples_the_stages_is_refused():
    optimizer = from_config({"use": f"{__name__}:Normalised", "lr": 0.1}, "optimizer")
    with pytest.raises(ConfigError, match="each parameter independently"):
        check_model(supervised("linear"), optimizer, StagesConfig())

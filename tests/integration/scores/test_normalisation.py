"""Normalisation must not defeat a user's loss, last layer or physics."""

import re
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

import billow
from learners.supervised import Supervised
from tests.integration.contract.kit import NEXT, config, run, write
from tests.integration.scores.kit import PAIRS, exported
from transforms.channel_normaliser import ChannelNormaliser
from workflow.commands.cli.app import main
from workflow.data.types import Box, Sample
from workflow.errors import ConfigError

RAW = "transforms.normaliser.raw=[target]"
ADVICE = "set " + RAW


def flames():
    for step in range(18):
        x = np.sin(np.arange(32) / 5 - 0.4 * step)
        yield {"x": x, "burning": x > 0.6}


def ending_in(layer):
    return nn.Sequential(
        nn.Conv1d(1, 1, 1), getattr(nn, layer)(), nn.Flatten(), nn.Unflatten(1, (1, -1))
    )


def own_entropy(output, target):
    return 2 * functional.binary_cross_entropy_with_logits(output, target)


def classifier(layer="Identity", **model):
    chain = PAIRS[1], {**PAIRS[2], "records": ["burning"]}
    network = {"use": ending_in, "layer": layer}
    return config({"contact": write("train.bp5", flames())}, *chain, network=network, **model)


@pytest.mark.medium
@pytest.mark.parametrize(
    "model",
    [
        {"loss": {"use": "torch.nn:BCEWithLogitsLoss"}},
        {"loss": {"use": own_entropy}},
        {"layer": "Sigmoid"},
        {"layer": "Softplus"},
    ],
)
def test_a_model_that_needs_raw_targets_is_told_the_one_setting(model, caplog):
    settings = classifier(**model)
    if model == {"loss": {"use": own_entropy}}:  # it could have rescaled the labels itself
        run(settings)
        assert ADVICE in caplog.text
    else:
        with pytest.raises(billow.RunFailed, match=re.escape(ADVICE)):
            run(settings)
    caplog.clear()
    summary = run(settings, RAW, out="raw")
    assert ADVICE not in caplog.text
    assert 0 < summary["loss_last"] < summary["loss_first"]


@pytest.mark.medium
def test_raw_labels_reach_the_loss_the_export_and_evaluate(capsys):
    settings = classifier(loss={"use": "torch.nn:BCEWithLogitsLoss"})
    summary = run(settings, RAW, "validation.data=train.bp5")
    x, labels = (np.array([[output[name]] for output in flames()]) for name in ("x", "burning"))
    logits = exported("run").predict({"input": x})["target"]
    entropy = np.mean(np.logaddexp(0, logits) - labels * logits)
    assert summary["loss_last"] == pytest.approx(entropy, rel=1e-5)
    assert summary["baselines"] is None
    assert main(["evaluate", "run", "--out", "scores"]) == 0
    assert "No VRMSE" in capsys.readouterr().out


def measured(normaliser):
    rng = np.random.default_rng(0)
    arrays = {"input": rng.uniform(1, 2, (5, 9)), "target": rng.uniform(1, 2, (2, 9))}
    box = Box(index=0, offset=(0,), extent=(9,))
    moments = normaliser.measure(Sample(stream="", iteration=0, time_s=0, box=box, arrays=arrays))
    return arrays, normaliser.merge(moments, moments)


def test_single_channels_stay_raw_in_all_frames():
    normaliser = ChannelNormaliser(history=2, raw=("target/1", "input/4"))
    arrays, moments = measured(normaliser)
    for name, expected in (("input", [1, 3, 4]), ("target", [1])):
        normal = normaliser.normalise(name, arrays[name][None], moments)[0]
        assert np.flatnonzero(np.isclose(normal, arrays[name]).all(axis=1)).tolist() == expected
    for raw, message in (("input/0", "scale of 'target'"), ("input/5", "0 to 4")):
        with pytest.raises(ConfigError, match=message):
            ChannelNormaliser(history=2, raw=(raw,)).normalise(
                "input", arrays["input"][None], moments
            )
    with pytest.raises(ConfigError, match="raw must name arrays"):
        ChannelNormaliser(raw=("labels/0",)).check({"target": None})


def test_uncentred_channels_keep_their_zero_unless_an_earlier_release_centred_them():
    normaliser = ChannelNormaliser(uncentred=("target",))
    arrays, moments = measured(normaliser)
    target = arrays["target"][None]
    rms = np.sqrt(np.square(target).mean(axis=2, keepdims=True))
    np.testing.assert_allclose(normaliser.normalise("target", target, moments), target / rms, 1e-6)
    resumed = normaliser.merge(measured(ChannelNormaliser())[1], moments)
    assert normaliser.normalise("target", target, resumed).mean() == pytest.approx(0, abs=1e-6)


def mixed_terms(output, target):
    error = output - target
    return {
        "total": error.square().mean(),
        "root": error.square().mean().sqrt(),
        "sum": error.abs().sum(),
        "relative": error.norm() / target.norm(),
        "largest": error.abs().max(),
        "entropy": own_entropy(output, target),
    }


@pytest.mark.parametrize("seed", range(3))
def test_an_own_loss_is_that_of_the_valid_cells(seed):
    torch.manual_seed(seed)
    inputs, target = torch.randn(2, 3, 2, 15)
    valid = torch.rand(target.shape) < 0.3
    model = Supervised(network=lambda: nn.Conv1d(2, 2, 1), loss=mixed_terms)
    network = model.build()
    arrays = {"input": inputs, "target": target * valid, "target:valid": valid}
    expected = mixed_terms(network(inputs)[valid], target[valid])
    torch.testing.assert_close(model.losses(network, arrays, None), expected)


def test_torchs_cross_entropy_is_that_of_the_valid_cells():
    torch.manual_seed(0)
    inputs, labels, valid = torch.randn(3, 1, 15), *(torch.rand(2, 3, 1, 15) < 0.4)
    model = Supervised(network=lambda: nn.Conv1d(1, 1, 1), loss=nn.BCEWithLogitsLoss)
    network = model.build()
    arrays = {"input": inputs, "target": (labels & valid).float(), "target:valid": valid}
    expected = nn.BCEWithLogitsLoss()(network(inputs)[valid], labels[valid].float())
    torch.testing.assert_close(model.losses(network, arrays, None)["total"], expected)


def forgets_the_mask(output, target, context):
    return (output - target).square().mean()


def uses_the_mask(output, target, context):
    return (output - target).square().sum() / context.valid.sum()


@pytest.mark.medium
@pytest.mark.parametrize("loss", [forgets_the_mask, uses_the_mask])
def test_a_loss_with_a_context_is_told_to_use_its_mask(loss, caplog):
    outputs = [{"u": np.where(np.arange(32) < 8, output["x"], np.nan)} for output in flames()]
    network = {"use": ending_in, "layer": "Identity"}
    run(config({"contact": write("land.bp5", outputs)}, network=network, loss={"use": loss}))
    assert ("context.valid" in caplog.text) == (loss is forgets_the_mask)


FORCING = 0.001 * np.sin(np.arange(16))
CUTS = {
    "slice": lambda x: x[:, 1:2],
    "detached": lambda x: x.detach()[:, 1:],
    "copy": lambda x: x[:, [1]].roll(1, -1),
    "derived": lambda x: 2 * x[:, 1:],
}


@dataclass(frozen=True)
class Forced:
    cut: str

    def needs(self):
        return {"input": None, "target": None}

    def build(self):
        return nn.Conv1d(2, 1, 1)

    def losses(self, network, arrays, generator, context):
        forcing = context.physical(CUTS[self.cut](arrays["input"]))
        total = (network(arrays["input"]) - arrays["target"]).square().mean()
        return {"total": total, "forcing": forcing.abs().max()}


def forced(cut):
    u = 300 + np.random.default_rng(0).normal(size=16)
    outputs = [{"u": np.roll(u, step), "f": FORCING} for step in range(14)]
    settings = config({"contact": write("train.bp5", outputs)}, {**NEXT, "given": ["f"]})
    settings["learners"]["model"] = {"use": Forced, "cut": cut}
    return settings


@pytest.mark.medium
@pytest.mark.parametrize("cut", ["slice", "detached"])
def test_a_view_of_an_input_has_its_units_in_validation(cut):
    summary = run(forced(cut), "validation.data=train.bp5")
    assert summary["losses"]["last"]["forcing"] == pytest.approx(np.abs(FORCING).max(), rel=1e-5)


def test_a_copy_of_an_input_is_not_given_the_units_of_the_target():
    with pytest.raises(billow.BillowError, match="copy of channels of 'input'"):
        run(forced("copy"))


@pytest.mark.medium
def test_an_assumed_unit_is_reported(caplog):
    run(forced("derived"))
    assert "takes it to have the units of 'target'" in caplog.text

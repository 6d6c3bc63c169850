"""A loss with a context finds the solver's own rule in its samples."""

from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from torch import nn

import billow
from learners.components.losses import RelativeError
from learners.context import context_parameter
from tests.integration.inference.cases import infer
from tests.integration.research import kit
from tests.integration.research.kit import ALPHA, NEXT, config, events, physics, run
from transforms.channel_normaliser import ChannelNormaliser
from workflow.data.plugins import Call

UNROLLED = {**NEXT, "unroll": 2, "validation_unroll": 3}
seen = []


@pytest.mark.medium
@pytest.mark.parametrize(
    ("options", "overrides"),
    [
        ({}, ["learners.count=2"]),
        ({"predict_change": True}, ["replay.memory_mb=0.002"]),
        ({"producer": {"offset": 1e9}}, []),
        ({"producer": {"shape": [128, 300]}}, []),
        ({}, ["transforms.normaliser=null"]),
    ],
)
def test_the_true_solution_has_no_residual_in_training_and_validation(options, overrides):
    run(config(loss=physics, **options), *overrides)
    for name in ("learner/loss", "learner/heldout_loss"):
        assert events(name)
        for event in events(name):
            assert event["terms"]["truth"] < 2e-5
            assert event["terms"]["alpha"] < 1e-6
            assert event["terms"]["step"] == event["step"]


@pytest.mark.medium
def test_a_model_plug_in_is_unrolled_like_supervised_and_has_baselines():
    settings = config(UNROLLED, ALPHA, loss=physics, network=kit.CONV)
    usual = run(settings, out="usual")
    settings["learners"]["model"] = {"use": kit.OwnModel}
    own = run(settings)
    assert own["loss_last"] == pytest.approx(usual["loss_last"], rel=1e-4)
    assert own["baselines"]["baselines"] == usual["baselines"]["baselines"]
    assert len(events("validation/rollout")[-1]["model"]) == 7
    assert kit.evaluated("run")["one_step"]["samples"] > 0


@pytest.mark.medium
@pytest.mark.parametrize("shape", [[4, 6], pytest.param([128, 300], marks=pytest.mark.slow)])
def test_it_resumes_exactly_and_works_with_evaluate_export_and_infer(shape):
    settings = config(UNROLLED, ALPHA, loss=physics, predict_change=True, producer={"shape": shape})
    whole = run(settings, out="whole")
    run(settings, "limits.max_steps=5")
    resumed = billow.resume("run", "limits={}", inline=True).summary
    assert resumed["weights_digest"] == whole["weights_digest"]
    kit.write_set(shape=shape)
    assert kit.evaluated("run", "--on", "set.bp5")["one_step"]["samples"] == 7
    model = kit.exported()
    assert model.losses(model.examples)["truth"] < 2e-5
    assert model.predict(model.examples)["target"].shape == (4, 1, *shape)
    assert len(infer("model.safetensors", "set.bp5", Path("out.bp5"), "--trust", "tests")) >= 7


def remembers(output, target, *, context):
    seen.append((context.spacing, context.dt.unique().tolist(), context.dt.shape))
    return (output - target).square().mean()


@pytest.mark.parametrize("source", [[], ["source.ensemble=null"]])
def test_spacing_and_time_step_follow_coarsening_and_stride(source):
    seen.clear()
    coarsen = {"use": "transforms.fields:Coarsen", "factor": [1, 3]}
    run(config(coarsen, {**NEXT, "stride": 2, "unroll": 2}, loss=remembers), *source)
    assert {(spacing, *dt, len(shape)) for spacing, dt, shape in seen} == {((2.0, 1.5), 0.5, 4)}


def halved(arrays):
    return {"u": arrays["u"][:, ::2]}


def sliced(output, target, context):
    return context.physical(output[:, 0]).mean()


def rare(output, target, context):
    return (output * context.parameters["energy"]).mean()


@dataclass(frozen=True, kw_only=True)
class Cubic(ChannelNormaliser):
    def denormalise(self, name, stacked, moments):
        return super().denormalise(name, stacked**3, moments)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("settings", "overrides", "message"),
    [
        (config({"use": halved, "records": ["u"]}, NEXT, loss=remembers), [], "spacing is unknown"),
        (config(loss=sliced), [], "before you slice"),
        (config(loss=rare), [], "lack the parameter 'energy'"),
        (config(loss=physics), [f"transforms.normaliser.use={__name__}:Cubic"], "method `scale`"),
        (config(loss=physics), ["learners.stages.count=2"], "cannot be combined"),
    ],
)
def test_what_is_unknown_is_an_error(settings, overrides, message):
    with pytest.raises(billow.BillowError, match=message):
        run(settings, *overrides)


def weighted(output, target, weight):
    return weight * (output - target).square().mean()


class Module(nn.Module):
    def forward(self, output, target, physics):
        return torch.zeros(())


def test_the_options_of_a_loss_are_not_taken_for_a_context():
    assert context_parameter(Call.of(Module, "")) == "physics"
    assert context_parameter(Call.of(RelativeError, "")) is None
    assert context_parameter(Call.of({"use": f"{__name__}:weighted", "weight": 2}, "")) is None


def with_default(output, target, ctx=None):
    return output.sum()


def test_a_context_under_another_name_gets_a_warning(caplog):
    assert context_parameter(Call.of(with_default, "")) is None
    assert "'ctx' keeps its default" in caplog.text

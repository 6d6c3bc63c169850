"""The verdict of a large simulation is about its grid and its future."""

import itertools
import time
from pathlib import Path

import numpy as np
import pytest
import torch

import billow
from tests.integration.large import kit
from tests.integration.pytorch import kit as waves
from tests.integration.pytorch.kit import events, load
from workflow.commands.cli.app import main
from workflow.commands.evaluation.checkpoint_samples import whole_outputs
from workflow.data.types import Box, Sample
from workflow.data.windows.period import Instant, ModelStep
from workflow.data.windows.trajectories import Spacing
from workflow.monitor.page.state import PageState
from workflow.monitor.previews import rollout_film
from workflow.state.checkpoint import list_checkpoints
from workflow.training.validation import new_outputs, regions, work_budget
from workflow.training.validation import whole_outputs as selection


def kept_of(iterations, *, period=1):
    spacing = Spacing(
        step=ModelStep(known=Instant(period, float(period)), confirmed=True), history=1
    )
    whole = selection.WholeOutputs(lambda: spacing)
    arrays = dict.fromkeys(("input", "target"), np.zeros((1, 4)))
    box = Box(index=0, offset=(0,), extent=(4,))
    for n in iterations:
        whole.offer([Sample(stream="s", iteration=n, time_s=float(n), box=box, arrays=arrays)])
    return [sample.iteration // period for sample in whole.samples()]


@pytest.mark.parametrize("every", [1, 2, 6, 15, 24, 50])
@pytest.mark.parametrize("period", [1, 10])
def test_three_whole_outputs_span_a_long_rollout(monkeypatch, every, period):
    monkeypatch.setattr(selection, "ROOM_BYTES", 0)
    kept = kept_of(range(0, 301 * period, every * period), period=period)
    assert len(kept) == 3
    assert kept[-1] > 300 - every
    assert 30 <= kept[-1] - kept[0] <= max(3 * 30, 2 * every)


def test_whole_outputs_stay_within_the_reach_of_a_rollout():
    assert kept_of([0, 20, 40, 200, 600]) == [0, 20, 40]
    assert kept_of([0, 20, 7, 27]) == [7, 27]  # after a restart


def own_rollout():
    """Return the true and the predicted frames after the first whole output."""
    first = whole_outputs(list_checkpoints(Path("run"))[0])[0]
    steps = len(first.arrays["target"]) if first.arrays["target"].ndim == 4 else 1
    truth = kit.frames(80, first.arrays["input"].shape[1:])[first.iteration - steps :]
    return truth[1:], load().rollout(truth[None, :1], len(truth) - 1)[0, :, 0]


def own_errors(cells=...):
    """Return their VRMSE by step."""
    truth, predicted = own_rollout()
    return np.array([kit.vrmse(*pair) for pair in zip(predicted[cells], truth[cells], strict=True)])


def assert_reported(errors):
    reported = np.array(events("validation/rollout")[-1]["model"], float)
    scored = np.flatnonzero(~np.isnan(reported))
    assert scored[-1] + 1 >= 30
    assert reported[scored] == pytest.approx(errors[scored], rel=1e-3)


@pytest.mark.medium
@pytest.mark.parametrize("room_bytes", [0, 2**25])
def test_a_long_rollout_is_compared_on_the_whole_grid(monkeypatch, room_bytes):
    monkeypatch.setattr(selection, "ROOM_BYTES", room_bytes)
    for module in ("training.validation.rollouts", "commands.evaluation.evaluate_fields"):
        monkeypatch.setattr(f"workflow.{module}.further_starts", lambda steps: [])
    billow.run(kit.config(0.01), "limits.max_steps=20", out="run", inline=True)
    verdict = billow.resume("run", "limits.max_steps=null", inline=True).summary["rollout"]
    assert_reported(own_errors())
    assert (verdict["loses"], verdict["doubt"]) == (None, "between")
    assert not verdict["notes"]
    evaluated = billow.evaluate("run", trust="tests")["verdict"]
    assert evaluated["channels"] == pytest.approx(verdict["channels"], rel=1e-3)
    for spread in (verdict["spread"], evaluated["spread"]):
        truth, predicted = (frames[spread["steps"] - 1] for frames in own_rollout())
        squares = np.square(predicted - truth).reshape(4, 12, 4, 14).mean(axis=(1, 3))
        errors = np.sqrt(squares / truth.var())
        expected = {"number": 16, "low": errors.min(), "high": errors.max()}
        assert spread["steps"] == verdict["compared_steps"]
        assert spread["regions"] == pytest.approx(expected, rel=1e-3)


@pytest.mark.medium
def test_a_fixed_validation_set_gives_whole_outputs_too():
    with billow.Writer("unseen.bp5") as writer:
        for step, u in enumerate(kit.frames(40, seed=1)):
            writer.write(step, {"u": u})
    config = kit.config(0.01, outputs=12)
    verdict = billow.run(config, "validation.data=unseen.bp5", out="run", inline=True).summary
    assert verdict["rollout"]["beats"]["steps"] >= 30


@pytest.mark.medium
@pytest.mark.parametrize("is_declared", [True, False])
def test_a_region_has_the_rollout_of_the_whole_grid_and_is_named(monkeypatch, is_declared):
    if not is_declared:
        monkeypatch.setattr(kit.Stencil, "traits", billow.NetworkTraits(periodic=[False, True]))
    monkeypatch.setattr(regions, "SIDES", {2: 16})
    monkeypatch.setattr(selection, "ROOM_BYTES", 0)
    # That allows 56 steps on 140 x 140 cells, and 28 on the whole grid.
    for name in ("FINAL", "LONG"):
        monkeypatch.setattr(work_budget, name, work_budget.Share(0, 1.22e6))
    config = kit.config(0.01, grid=(200, 204), conserved=[])
    summary = billow.run(config, out="run", inline=True).summary
    assert (summary["cost"]["grid"], summary["cost"]["model"]["estimated"]) == ([200, 204], True)
    (note,) = summary["rollout"]["notes"]
    assert "about the cells y 92:108, x 94:110 of 200x204" in note
    assert_reported(own_errors(np.s_[:, 92:108, 94:110]))
    assert "the cells y 92:108" in events("learner/field")[-1]["label"]


@pytest.mark.parametrize(
    ("overrides", "cells"), [([], "a patch of 16x16"), (["replay.augment=[]"], "48x56")]
)
def test_an_export_names_the_cells_of_its_latency(monkeypatch, capsys, overrides, cells):
    monkeypatch.setattr("learners.deploy.measurement.TIMING_S", 0)
    billow.run(kit.config(outputs=16), *overrides, out="run", inline=True)
    assert main(["export", "run", "--out", "model.safetensors", "--allow-failing"]) == 0
    assert f"latency on {cells} cells, batch of 1 [ms]" in capsys.readouterr().out


@pytest.mark.medium
def test_the_pictures_of_a_vector_field_name_its_components(capsys):
    with billow.Writer("flow.bp5") as writer:
        for step, u in enumerate(kit.frames(24, (16, 16))):
            writer.write(step, {"density": u, "v": (u**2, -u)})
    assert main(["init", "--from", "flow.bp5"]) == 0
    Path("flow.yaml").write_text(capsys.readouterr().out)
    few_steps = "limits={steps_before_end: 5}", "learners.cooldown=false"
    billow.run("flow.yaml", *few_steps, out="run", inline=True)
    assert [event["name"] for event in events("learner/field")[-3:]] == ["density", "v/x", "v/y"]
    assert events(rollout_film.EVENT)[-1]["name"] == "density"


@pytest.mark.medium
@pytest.mark.parametrize("augment", [[], ["replay.augment=[]"]], ids=["patches", "whole"])
def test_a_slow_machine_gives_the_same_verdict(monkeypatch, augment):
    def results(out):
        summary = billow.run(
            kit.config(0.01), *augment, "validation.last=4", out=out, inline=True
        ).summary
        return [summary[name] for name in ("rollout", "new_outputs", "baselines")]

    idle = results("idle")
    forward, now, calls = kit.Stencil.forward, time.monotonic, itertools.count()
    delays = [0.0]

    def slowly(network, u):
        delays[0] += 0.5 * (not network.training and next(calls) % 3 == 0)
        return forward(network, u)

    monkeypatch.setattr(kit.Stencil, "forward", slowly)
    monkeypatch.setattr(time, "monotonic", lambda: now() + delays[0])
    assert results("busy") == idle
    assert delays[0] > 10
    assert None not in idle


@pytest.mark.parametrize(
    ("target", "missing"),
    [
        ("rollouts._Rollouts.pictures", "rollout"),
        ("field_comparison.Regression.apply", "baselines"),
        ("new_outputs.NewOutputRequest.apply", "new_outputs"),
    ],
)
def test_a_picture_or_a_verdict_that_fails_does_not_end_the_training(monkeypatch, target, missing):
    monkeypatch.setattr(f"workflow.training.validation.{target}", lambda *_: 1 / 0)
    config = kit.config(0.01, outputs=20)
    summary = billow.run(config, "validation.evaluate_every=2", out="run", inline=True).summary
    assert (summary["status"], summary[missing]) == ("ended", None)
    assert sum("could not be computed" in warning for warning in summary["warnings"]) == 1


@pytest.mark.medium
def test_check_tries_the_whole_grid_or_names_the_part_that_it_has_tried(monkeypatch, capsys):
    billow.check(kit.config())
    assert "(1, 16, 16), target (3, 1, 16, 16); a prediction on (48, 56)" in capsys.readouterr().out
    monkeypatch.setattr("workflow.driver.checks.whole_grid.MOST_CELLS", 2000)
    billow.check(kit.config())
    assert "a prediction on (48, 24)" in capsys.readouterr().out


def dense():
    layers = torch.nn.Flatten(), torch.nn.Linear(256, 256), torch.nn.Unflatten(1, (1, 16, 16))
    return torch.nn.Sequential(*layers)


def test_a_network_that_takes_only_patches_trains_without_a_verdict():
    config = kit.config(outputs=16, network={"use": f"{__name__}:dense"}, conserved=[])
    summary = billow.run(config, out="run", inline=True).summary
    assert (summary["status"], summary["rollout"]) == ("ended", None)
    assert "fails on a larger grid than its patches" in " ".join(summary["warnings"])
    with pytest.raises(billow.ConfigError, match=r"prediction of \(48, 56\) cells"):
        billow.check(config)
    with pytest.raises(billow.DataError, match=r"fails on samples .* \(1, 48, 56\)"):
        billow.evaluate("run")


# ---------------------------------------------------------------- new outputs


@pytest.fixture
def all_scored(monkeypatch):
    monkeypatch.setattr(new_outputs, "STEPS_BETWEEN", 0)


TRAINED = []


def recording_loss(output, target, context):
    if context.training:
        TRAINED.extend((context.step, time) for time in context.time.flatten().tolist())
    return (output - target).square().mean()


@pytest.mark.usefixtures("all_scored")
@pytest.mark.parametrize("batches", [0.5, 3, "{min: 1, max: 4}"])
def test_an_output_is_scored_before_any_step_trains_on_it(batches):
    TRAINED.clear()
    config = waves.config(loss=recording_loss)
    waves.run(config, f"replay.batches_per_sample={batches}")
    scored = events("validation/new_outputs")
    assert len(scored) >= 8
    for event in scored:
        uses = [step for step, time in TRAINED if time == 0.5 * event["iteration"]]
        assert min(uses, default=np.inf) >= event["step"]


@pytest.mark.usefixtures("all_scored")
def test_the_scores_of_new_outputs_reach_the_page():
    config = kit.config(0.05, outputs=30, unroll=1)
    run = billow.run(config, "replay.augment=[]", out="run", inline=True)
    truth = kit.frames(30)
    predicted = load()(truth[:-1, None])[:, 0]
    scored = {event["iteration"]: event for event in events("validation/new_outputs")}
    for n, event in scored.items():
        assert event["value"] == pytest.approx(kit.vrmse(predicted[n - 1], truth[n]), rel=1e-3)
        persistence = kit.vrmse(truth[n - 1], truth[n])
        assert event["baselines"]["persistence"] == pytest.approx(persistence, rel=1e-3)
    page = PageState(run.folder)
    for event in events("validation/new_outputs"):
        page.take(event)
    assert len(page.charts["learning/new outputs"].curves["model"]) == len(scored)


def test_members_of_an_ensemble_are_held_out_whole_instead():
    summary = waves.run(waves.config(), "source.ensemble={members: 3}", "validation.last=4")
    assert summary["new_outputs"] is None

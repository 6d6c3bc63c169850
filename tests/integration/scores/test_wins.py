"""A win is measured on new outputs, and the verdict travels with the model."""

import json
import shutil
from pathlib import Path

import numpy as np
import onnx
import pytest
import torch

import billow
from tests.integration.pytorch import kit as waves
from tests.integration.pytorch.kit import events, load
from tests.integration.scores.kit import vrmse
from workflow.commands.cli.app import main
from workflow.commands.cli.display.final_block import print_summary
from workflow.monitor.page.state import PageState
from workflow.state.checkpoint import list_checkpoints
from workflow.state.journal import read_journal

OUTPUTS = 40
LAST = "validation.last=4"
TRAINED = set()


def frames(growth=1.0):
    u = np.random.default_rng(0).normal(size=32)
    for step in range(OUTPUTS):
        yield {"u": u, "time": float(step)}
        u = u + 0.05 * (growth if step >= OUTPUTS - 5 else 1) * (np.roll(u, 1) - u)


class Drift(torch.nn.Module):
    def __init__(self, speed=0.052):
        super().__init__()
        self.speed = torch.nn.Parameter(torch.tensor(speed))

    def forward(self, u):
        return u + self.speed * (u.roll(1, -1) - u)


def recording_loss(output, target, context):
    if context.training:
        TRAINED.update(context.time.flatten().tolist())
    return (output - target).square().mean()


def run(*overrides, speed=0.052, growth=1.0, **options):
    TRAINED.clear()
    network, producer = {"use": Drift, "speed": speed}, {"use": frames, "growth": growth}
    config = waves.config(network, producer=producer, loss=recording_loss)
    return waves.run(config, "learners.optimizer.lr=1e-9", *overrides, **options)


def final_block(summary, capsys):
    capsys.readouterr()
    print_summary(summary, Path("run"))
    return capsys.readouterr().out


def headline():
    page = PageState(Path("run"))
    for event in read_journal(Path("run")):
        page.take(event)
    return page._standing.verdict(page.overview.tally, over=True)


def test_outputs_between_trained_ones_show_no_win(capsys):
    summary = run()
    assert summary["baselines"]["value"] < 0.1 * summary["baselines"]["baselines"]["persistence"]
    assert (summary["baselines"]["doubt"], summary["rollout"]["beats"]) == ("between", None)
    assert headline().tone == ""
    texts = [final_block(summary, capsys), headline().text, repr(billow.load_run("run"))]
    billow.evaluate("run")
    for text in [*texts, capsys.readouterr().out, str(load().verdict)]:
        assert "no win, because these outputs lie between trained ones" in text
        assert "wins" not in text
        assert "beats" not in text


def test_the_final_weights_are_scored_on_the_last_outputs(capsys):
    summary = run(LAST, "limits.steps_after_end=30")
    assert max(TRAINED) == OUTPUTS - 5
    u = np.array([[output["u"]] for output in frames()])
    scores = summary["baselines"]
    assert (scores["iterations"], scores["doubt"]) == ([OUTPUTS - 4, OUTPUTS - 1], "")
    assert scores["value"] == pytest.approx(vrmse(load()(u[-5:-1]), u[-4:]), rel=1e-3)
    assert scores["baselines"]["persistence"] == pytest.approx(vrmse(u[-5:-1], u[-4:]), rel=1e-3)
    beats = summary["rollout"]["beats"]
    assert beats["steps"] == 4
    last = load().rollout(u[-5:-4], 4)[:, -1]
    assert beats["model"] == pytest.approx(vrmse(last, u[-1:]), rel=1e-3)
    assert "The model wins against: persistence, mean." in final_block(summary, capsys)
    assert headline().tone == "good"
    assert summary["ledger_closed"]


def test_the_plan_leaves_out_the_last_outputs(capsys):
    with billow.Writer("u.bp5") as writer:
        for step, output in enumerate(frames()):
            writer.write(step, {"u": output["u"]})
    config = waves.config() | {"source": {"contact": "u.bp5"}}
    samples = waves.run(config, LAST)["samples"]
    capsys.readouterr()
    billow.check(config, LAST)
    assert f" {samples} " in capsys.readouterr().out
    assert samples < waves.run(config, out="all")["samples"]


def test_a_loss_on_the_last_outputs_is_the_verdict():
    summary = run(LAST, growth=0.2)
    assert summary["baselines"]["beaten_by"] == ["persistence"]
    assert summary["other_scores"][0]["beaten_by"] == []
    assert load().verdict.fails


@pytest.mark.medium
def test_a_run_that_stops_early_is_scored_on_the_next_outputs_and_resumes_exactly():
    whole = run(LAST, "limits.steps_after_end=3", out="whole")
    scores = run(LAST, "limits.steps_after_end=3", "limits.max_steps=19")["baselines"]
    first, last = scores["iterations"]
    assert max(TRAINED) < first < last < OUTPUTS - 4
    assert scores["doubt"] == ""
    resumed = billow.resume("run", "limits.max_steps=null", inline=True).summary
    for key in ("baselines", "rollout", "weights_digest", "ledger"):
        assert resumed[key] == whole[key]
    longer = billow.resume("run", "limits.steps_after_end=6", inline=True).summary
    assert longer["baselines"]["iterations"] == whole["baselines"]["iterations"]


def test_data_that_was_trained_on_shows_no_win():
    run(LAST)
    results = billow.evaluate("run", {"source": {"producer": frames}, "seed": 1})
    assert (results["doubt"], results["verdict"]["beats"]) == ("trained", None)


# ---------------------------------------------------------------- exports


@pytest.mark.parametrize(
    "file", ["m.safetensors", pytest.param("m.onnx", marks=pytest.mark.medium)]
)
def test_a_model_that_loses_is_exported_only_on_request(file, capsys, caplog):
    run(LAST, speed=0.2)
    assert main(["export", "run", "--out", file]) != 0
    assert "LOSES to: persistence" in capsys.readouterr().err
    with pytest.raises(billow.ConfigError, match="allow_failing=True"):
        billow.export("run", file)
    assert not Path(file).exists()
    assert main(["export", "run", "--out", file, "--allow-failing"]) == 0
    assert "LOSES to: persistence" in capsys.readouterr().out
    caplog.clear()
    model = load(file)
    assert "has failed its validation" in caplog.text
    assert model.verdict.fails
    assert model.verdict == load("run").verdict
    assert "LOSES" in repr(model)


def test_only_the_judged_checkpoint_has_the_verdict_and_keeps_it_when_copied():
    run(LAST, "learners.checkpoint_every=10")
    final, earlier, *_ = list_checkpoints(Path("run"))
    shutil.copytree(final, "elsewhere/checkpoints/copy")
    assert "The model wins" in str(load("elsewhere/checkpoints/copy").verdict)
    assert "were not judged" in str(load(earlier).verdict)


def test_the_verdict_of_a_run_that_keeps_the_best_weights_is_on_those():
    worse = "learners.optimizer={use: 'torch.optim:SGD', lr: 0.02, maximize: true}"
    summary = run(LAST, worse, "validation.keep_best=true", "learners.checkpoint_every=5")
    assert summary["best"]["step"] < summary["training_steps"]
    u = np.array([[output["u"]] for output in frames()])
    model = load()
    assert model.verdict.scores[0]["value"] == pytest.approx(vrmse(model(u[-5:-1]), u[-4:]), 1e-3)
    assert events("validation/last_outputs")[-1]["value"] == model.verdict.scores[0]["value"]


@pytest.mark.medium
@pytest.mark.parametrize("tf32", [False, True])
@pytest.mark.torchscript
def test_graphs_carry_the_precision_and_the_verdict(tf32):
    waves.run(waves.config(tf32=tf32))
    billow.export("run", "m.onnx", allow_failing=True)
    metadata = {entry.key: entry.value for entry in onnx.load("m.onnx").metadata_props}
    assert metadata.get("use_tf32") == (None if tf32 else "0")
    billow.export("run", "m.pt", format="torchscript", allow_failing=True)
    files = {"billow.json": ""}
    graph = torch.jit.load("m.pt", _extra_files=files).inlined_graph
    (convolution,) = graph.findAllNodes("aten::_convolution")
    assert [*convolution.inputs()][-1].toIValue() == tf32
    assert json.loads(files["billow.json"])["about"]["verdict"] == load().about["verdict"]

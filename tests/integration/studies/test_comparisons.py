"""Numbers that stand side by side are on one scale and one validation set."""

import re

import numpy as np
import pytest
import torch

import billow
from tests.support.sources.studies import NEXT, source, study
from workflow.monitor.page.reader import PageReader
from workflow.monitor.page.run_table import RunTable

pytestmark = pytest.mark.medium


def curves_of(run):
    page = PageReader(run.folder)
    page._read()
    return {curve["name"]: curve for curve in page.chart({"name": "learning/total"})["curves"]}


@pytest.mark.parametrize("keeps_best", [False, True])
def test_a_checkpoint_has_one_validation_loss(tmp_path, capsys, keeps_best):
    validation = {"every": 2, "windows": 4, "evaluate_samples": 4, "keep_best": keeps_best}
    config = study() | {"validation": validation}
    erratic = ["learners.checkpoint_every=2", "learners.optimizer.lr=2"] * keeps_best
    run = billow.run(config, *erratic, out=tmp_path / "run", inline=True)
    assert curves_of(run)["held out"]["latest"] == run.summary["loss_last"]
    loss = run.summary["best"]["loss"] if keeps_best else run.summary["loss_last"]
    assert keeps_best == (loss != run.summary["loss_last"])
    assert RunTable([run.folder]).read()["rows"][0]["best"] == loss
    billow.export(run, tmp_path / "m.safetensors", allow_failing=True)
    billow.evaluate(run)
    printed = re.findall(r"validation loss(?: in torch)? +(\S+)", capsys.readouterr().out)
    assert printed == [f"{loss:.4g}"] * 2


@pytest.mark.parametrize("unroll", [1, 2])
def test_the_training_loss_is_drawn_on_the_scale_of_validation(tmp_path, unroll):
    config = study([NEXT | {"unroll": unroll}], 1, predict_change=True)
    frozen = [
        "learners.optimizer.lr=0",
        "source.ensemble={members: 24}",
        "limits.steps_after_end=30",
    ]
    config["validation"] = {"every": 2, "evaluate_every": 20}
    run = billow.run(config, *frozen, out=tmp_path, inline=True)
    assert np.median(run.learner.loss.value) > 50 * run.summary["loss_last"]
    drawn = np.median(curves_of(run)["training"]["y"][-30:])
    assert drawn == pytest.approx(run.summary["loss_last"], rel=0.3)


def test_runs_on_other_validation_sets_are_marked(tmp_path):
    fixed = {"validation": {"data": {"seed": 9, "source": source()}}}
    configs = [
        study() | fixed,
        study([NEXT], network=torch.nn.Conv1d(1, 1, 5, padding=2)) | fixed | {"seed": 1},
        study() | {"validation": {"data": {"seed": 10, "source": source()}}},
    ]
    runs = [billow.run(c, out=tmp_path / str(i), inline=True) for i, c in enumerate(configs)]
    table = RunTable([run.folder for run in runs]).read()
    assert [row["set"] for row in table["rows"]] == [1, 1, 2]
    assert "different validation sets" in table["notes"][0]
    assert not RunTable([run.folder for run in runs[:2]]).read()["notes"]
    assert table["rows"][1]["vrmse"] == runs[1].summary["baselines"]["value"]
    assert "Conv1d (6 parameters)" in table["rows"][1]["values"]


def test_an_early_and_easy_validation_is_not_the_best(tmp_path):
    members = [{"speed": speed} for speed in [0.001] * 4 + [4] * 4]
    config = study([NEXT], 1, predict_change=True)
    config["source"]["ensemble"] = {"members": members, "concurrency": 1}
    run = billow.run(config, "validation={every: 2, evaluate_every: 2}", out=tmp_path, inline=True)
    losses = run.learner.heldout_loss
    on_last_set = losses.where(samples=losses.samples[-1]).value.min()
    assert RunTable([run.folder]).read()["rows"][0]["best"] == on_last_set > losses.value.min()

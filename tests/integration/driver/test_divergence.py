"""A diverged run says so everywhere, and keeps and names its last good checkpoint."""

import json
import math
import time

import pytest

import billow
from tests.support.user_code import HERE, wave_config
from workflow.cli import main
from workflow.driver.checkpoints.checkpointer import Checkpointer
from workflow.monitor.report_html import render_report
from workflow.page.state import PageState
from workflow.state.checkpoint import list_checkpoints
from workflow.state.divergence import has_diverged


@pytest.fixture(autouse=True)
def every_checkpoint(monkeypatch):
    """Wait for each write. On a slow disk, a run on Ray would take the next checkpoint later."""
    turn = Checkpointer.turn

    def turn_and_wait(checkpointer):
        turn(checkpointer)
        checkpointer._complete_snapshot()
        checkpointer.wait()

    monkeypatch.setattr(Checkpointer, "turn", turn_and_wait)


def exploding(folder, after, factor):
    optimizer = {"use": f"{HERE}:Exploding", "lr": 0.05, "after": after, "factor": factor}
    return wave_config(folder, optimizer=optimizer, checkpoint_every=10, keep_checkpoints=1)


def kept(folder):
    return [path.name for path in list_checkpoints(folder)]


@pytest.mark.parametrize(
    ("first", "last", "expected"),
    [(1, 100, False), (1, 101, True), (1, math.nan, True), (1, -math.inf, True), (-1, -3, False),
     (-1, 2, False), (-1, 200, True), (0, 0, False)],
)  # fmt: skip
def test_the_criterion(first, last, expected):
    assert has_diverged(first, last) is expected


@pytest.mark.medium
@pytest.mark.parametrize("factor", [1.2, 1e4], ids=["large", "non-finite"])
@pytest.mark.parametrize("where", ["inline", pytest.param("ray", marks=pytest.mark.slow)])
def test_the_last_good_checkpoint_is_kept_and_named(tmp_path, capsys, request, factor, where):
    flags = ["--inline"] if where == "inline" else request.getfixturevalue("ray_session") or []
    folder, name = tmp_path / "run", "step-000030"
    main(["run", str(exploding(tmp_path, 30, factor)), "--out", str(folder), *flags])
    run = billow.load_run(folder)
    assert run.summary["divergence"]["last_good_checkpoint"] == kept(folder)[-1] == name
    news = PageState(folder).news(0, time.time())
    assert news["diverged"]
    for text in (capsys.readouterr().out, json.dumps(news["words"]), render_report(run)):
        assert "diverged" in text
        assert f"the last good checkpoint is {name}" in text
    good = folder / "checkpoints" / name
    again = billow.resume(good, "learners.optimizer.after=1000", inline=True).summary
    assert again["divergence"] is None
    assert "diverged" not in json.dumps(again)
    assert kept(folder) == [f"step-{again['training_steps']:06d}"]


@pytest.mark.medium
def test_there_may_be_no_good_checkpoint(tmp_path):
    summary = billow.run(exploding(tmp_path, 0, 1.2), out=tmp_path / "run", inline=True).summary
    assert summary["divergence"]["last_good_checkpoint"] is None
    assert "no good checkpoint" in summary["reason"]

"""The table of several runs, from finding their folders to the printed lines."""

import json
import math
import os
import shutil
from pathlib import Path

import pytest

from tests.support.pages import write_run
from workflow.commands.cli.app import main
from workflow.monitor.page import comparison, run_scores
from workflow.monitor.page.comparison import RunComparison
from workflow.monitor.page.config_keys import read_keys
from workflow.monitor.page.run_folders import find_runs, short_names
from workflow.monitor.page.run_scores import RunScores, ScoreReader
from workflow.monitor.page.run_table import RunTable
from workflow.state.journal import Journal, run_file


@pytest.mark.parametrize(
    ("folders", "names"),
    [
        (["runs/lr-1e-3", "runs/lr-1e-4"], ["lr-1e-3", "lr-1e-4"]),
        (["x/a/run", "x/b/run", "x/b/other"], ["a/run", "b/run", "other"]),
        (
            ["khi-laptop-20260101-120000", "khi-laptop-20260101-130000"],
            ["…20260101-120000", "…20260101-130000"],
        ),
    ],
)
def test_names_are_short_and_distinct(folders, names):
    assert short_names([*map(Path, folders)]) == names


def test_a_parent_gives_its_runs_in_order_and_each_once(tmp_path, caplog):
    ten, two = (write_run(tmp_path / name, [1.0]) for name in ("run-10", "run-2"))
    (tmp_path / "plots").mkdir()
    assert find_runs([tmp_path, ten, tmp_path / "plots"]) == [two, ten]
    assert "plots, which is not a run folder" in caplog.text


def test_a_misspelt_folder_is_refused(tmp_path, capsys):
    assert main(["watch", str(write_run(tmp_path / "a", [1.0])), str(tmp_path / "b")]) == 2
    assert "b is not a run folder: it does not exist" in capsys.readouterr().err


@pytest.mark.parametrize("search_bytes", [0, 2**25], ids=["snapshots", "search"])
def test_scores_omit_what_a_resume_undid(tmp_path, monkeypatch, search_bytes):
    monkeypatch.setattr(run_scores, "SEARCH_BYTES", search_bytes)
    monkeypatch.setattr("workflow.state.journal_reader.BATCH_BYTES", 50)
    write_run(tmp_path, [math.nan, 0.5, 0.25, 0.75], status=None)
    reader, since = ScoreReader(tmp_path), run_file(tmp_path).stat().st_size
    with Journal(run_file(tmp_path), "run") as journal:
        journal.write("reduce/update", step=49)
        journal.write("learner/heldout_loss", step=50, value=0.01)
    assert reader.read().best == 0.01
    with Journal(run_file(tmp_path), "run") as journal:
        journal.write("run/resume", step=40, since=since, after=0)
    assert reader.read() == RunScores(steps=40, best=0.25, best_step=30, last=0.75)


def test_keys_have_their_standard_spelling(tmp_path):
    file = tmp_path / "config.yaml"
    file.write_text("held_out: &a {keep: 4}\nother: *a\nchain:\n- {use: X, records: [u, v]}\n")
    assert read_keys(file) == {
        "validation.max_samples": "4",
        "other.keep": "4",
        "chain.0.use": "X",
        "chain.0.records": '["u", "v"]',
    }


def test_overlaid_rollouts_say_which_run_diverges(tmp_path, monkeypatch):
    monkeypatch.setattr(comparison.PageReader, "start", comparison.PageReader._read)
    for name, error in (("a", 0.5), ("b", math.inf)):
        with Journal(run_file(write_run(tmp_path / name, [1.0])), "run") as journal:
            journal.write("validation/rollout", step=10, model=[error], persistence=[1.0])
    runs = RunComparison(tmp_path / "a", [tmp_path / "b"])
    runs.start()
    caption = runs.chart({"name": "rollout/error"})["caption"]
    assert caption == "a: step 10; b: step 10, not finite from horizon 1"


def test_every_kind_of_run_has_a_printed_row(tmp_path, capsys):
    write_run(tmp_path / "a", [0.5, 0.25, 0.375], lr=0.1)
    write_run(tmp_path / "b", [], lr=0.2, status="failed")
    write_run(tmp_path / "c", [2.0], lr="\x1b[2J", status=None)
    (write_run(tmp_path / "d", [1.0]) / "config.yaml").write_text("a: [")
    (tmp_path / "d" / "summary.json").write_text("{")
    shutil.rmtree(write_run(tmp_path / "e", [1.0], lr=0.3) / "journal")
    assert main(["watch", str(tmp_path), "--once"]) == 0
    _, *rows, damaged, missing = (" ".join(x.split()) for x in capsys.readouterr().out.splitlines())
    assert rows == [
        "a ended 30 0.25 20 0.375 - - learners.optimizer.lr=0.1",
        "b failed 0 - - - - - learners.optimizer.lr=0.2",
        "c running 10 2 10 2 - - learners.optimizer.lr=?[2J",
        "d ended 10 1 10 1 - -",
        "e unreadable - - - - - - learners.optimizer.lr=0.3",
    ]
    assert damaged.startswith("d: summary.json is damaged. config.yaml, line 1")
    assert missing == "e: The journal is missing."


def test_a_row_follows_its_run(tmp_path):
    table = RunTable([tmp_path / "a"])
    write_run(tmp_path / "a", [1.0], status=None)

    def row():
        (found,) = table.read()["rows"]
        return found["state"], found["last"]

    assert row() == ("running", 1.0)
    write_run(tmp_path / "a", [1.0, 0.5])
    assert row() == ("ended", 0.5)
    summary = {"status": "ended", "divergence": {"message": "diverged"}}
    (tmp_path / "a" / "summary.json").write_text(json.dumps(summary))
    assert row() == ("diverged", 0.5)
    shutil.rmtree(tmp_path / "a")
    assert row() == ("unreadable", None)


def test_slow_rows_are_left_to_later_requests(tmp_path):
    table = RunTable([write_run(tmp_path / name, [1.0]) for name in "ab"])
    states = [[row["state"] for row in table.read(within_s=0)["rows"]] for _ in range(2)]
    assert states == [["ended", "reading"], ["ended", "ended"]]


def test_only_selected_runs_are_parsed(tmp_path, monkeypatch):
    started = []
    monkeypatch.setattr(comparison.PageReader, "start", lambda self: started.append(self._folder))
    folders = [write_run(tmp_path / str(i), [1.0]) for i in range(12)]
    for age, folder in enumerate(folders):
        os.utime(folder / "config.yaml", (0, 100 - age))
    runs = RunComparison(folders[0], folders[1:])
    runs.start()
    assert len(runs.runs({})["rows"]) == 12
    runs.runs({"runs": "1,11"})
    assert started == [*folders[:5], folders[11]]
    with pytest.raises(ValueError, match="There is no run '12'"):
        runs.runs({"runs": "12"})

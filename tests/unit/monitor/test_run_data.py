"""`billow.load_run`: what a journal has comes back as arrays, whatever became of its run."""

import math
import os
import signal
import subprocess
import sys
import time

import numpy as np
import pytest

import billow
from workflow.errors import DataError
from workflow.monitor.run_data import TableBuilder
from workflow.state.journal import RESUME, Journal, read_journal

WRITER = """
import itertools, sys
from pathlib import Path
from workflow.state.journal import Journal
journal = Journal(Path(sys.argv[1]) / "journal" / "run.jsonl", "run")
journal.write("run/start", pid=0, name="killed")
journal.heartbeat()
for step in itertools.count():
    journal.write("learner/loss", step=step, learner="learner-0", value=1 / (1 + step))
    if step == 100:
        print("ready", flush=True)
"""


@pytest.fixture
def journal(tmp_path):
    with Journal(tmp_path / "journal" / "run.jsonl", "run") as journal:
        journal.write("run/start", pid=os.getpid(), name="a run")
        yield journal


def test_columns_have_what_was_written(journal, tmp_path):
    for step in range(5):
        terms = {"total": 2.0 * step, "kl": math.nan if step == 3 else 0.5}
        journal.write(
            "learner/loss",
            step=step,
            learner=f"learner-{step % 2}",
            value=math.inf if step == 4 else 2.0 * step,
            terms=terms,
        )
    journal.write("learner/loss", step=5, learner="learner-1", value=7, note="an extra field")
    loss = billow.load_run(tmp_path).learner.loss
    assert loss.step.dtype == np.int64
    assert loss.step.tolist() == [0, 1, 2, 3, 4, 5]
    assert loss.value.tolist() == [0, 2, 4, 6, math.inf, 7]
    np.testing.assert_array_equal(loss.terms_kl, [0.5, 0.5, 0.5, math.nan, 0.5, math.nan])
    assert loss["note"].tolist() == [None] * 5 + ["an extra field"]
    assert loss.where(learner="learner-1").step.tolist() == [1, 3, 5]
    assert len(loss) == 6
    assert set(loss) == {*read_fields(tmp_path), "run_s", "terms/total", "terms/kl"} - {"terms"}


def read_fields(folder):
    """Names of all fields of the losses, by the strict reader."""
    events = [event for event in read_journal(folder) if event["event"] == "learner/loss"]
    return {name for event in events for name in event} - {"event"}


def test_a_column_is_the_same_in_one_batch_and_in_many():
    odd = [1, None, 2.5, "NaN", True, "text", [1, 2], [3, 4], 2**70, {"a": 1}, {"a": "-Infinity"}]
    events = [{"event": "x/y", "t": float(i), "field": value} for i, value in enumerate(odd)]
    for chosen in (events, events[:4], events[:1] * 3, events[4:5] * 2, events[6:8], events[8:9]):
        tables = []
        for size in (1, 2, len(chosen)):
            columns = TableBuilder("x/y", {})
            for first in range(0, len(chosen), size):
                columns.add(chosen[first : first + size])
            tables.append(columns.table(0.0))
        assert len({frozenset(table) for table in tables}) == 1
        for name in tables[-1]:
            shown = {repr([as_told(v) for v in table[name].tolist()]) for table in tables}
            assert len(shown) == 1, f"{name}: {shown}"


def as_told(value):
    """A number as an object column may hold it: as itself, as a float, or as its name."""
    if value is None or value in ("NaN", "Infinity", "-Infinity"):
        return str(float(value or "nan"))
    return str(float(value)) if isinstance(value, int | float) else value


def test_units_stand_beside_the_columns(journal, tmp_path):
    journal.write("learner/loss", step=1, value=2.0, busy_s=0.1)
    journal.write("stream/bytes", step=1, terms={"read": 10})
    journal.write("reduce/wait_s", value=0.5)
    run = billow.load_run(tmp_path)
    assert run.learner.loss.units == {"t": "s since 1970", "run_s": "s", "busy_s": "s"}
    assert run.stream.bytes.units["terms/read"] == "bytes"
    assert run.reduce.wait_s.units["value"] == "s"
    assert "busy_s [s]" in repr(run.learner.loss)


def test_names_can_be_completed_and_a_wrong_one_is_told_the_right_ones(journal, tmp_path):
    journal.write("learner/loss", step=1, value=2.0, terms={"total": 2.0})
    run = billow.load_run(tmp_path)
    assert {"learner", "run", "summary"} <= set(dir(run))
    assert "loss" in dir(run.learner)
    assert {"value", "terms_total", "frame"} <= set(dir(run.learner.loss))
    for wrong, right in ((run, "learner"), (run.learner, "loss"), (run.learner.loss, "step")):
        with pytest.raises(AttributeError, match=right):
            _ = wrong.lost


def test_a_table_becomes_a_pandas_frame(journal, tmp_path):
    pandas = pytest.importorskip("pandas")
    for step in range(4):
        journal.write("learner/loss", step=step, learner=f"learner-{step % 2}", value=float(step))
    frame = billow.load_run(tmp_path).learner.loss.frame()
    assert isinstance(frame, pandas.DataFrame)
    assert frame.groupby("learner")["value"].mean().to_dict() == {"learner-0": 1, "learner-1": 2}
    assert frame.attrs["units"]["run_s"] == "s"


def test_a_killed_run_is_lost_and_has_all_but_its_last_line(tmp_path):
    command = [sys.executable, "-c", WRITER, str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as writer:
        assert writer.stdout.readline() == b"ready\n"
        under_way = billow.load_run(tmp_path)
        writer.send_signal(signal.SIGKILL)
    with (tmp_path / "journal" / "run.jsonl").open("ab") as file:
        file.write(b'{"t":1797503222.2,"source":"run","eve')
    run = billow.load_run(tmp_path)
    assert under_way.state == "running"
    assert run.state == "lost"
    assert run.torn == 1
    assert run.summary == {}
    assert len(run.learner.loss) >= len(under_way.learner.loss) > 100
    assert run.learner.loss.step.tolist() == list(range(len(run.learner.loss)))
    assert "lost" in repr(run)
    assert "tables: learner" in repr(run)


def test_a_broken_line_is_passed_over_and_counted(journal, tmp_path):
    journal.write("learner/loss", step=1, value=1.0)
    with journal.path.open("ab") as file:
        file.write(b'\0\0\0\n{"t":1,"event":2}\n[1\n2]\n{"t":NaN,"source":"a","event":"b"}\n')
    journal.write("learner/loss", step=2, value=2.0)
    run = billow.load_run(tmp_path)
    assert run.broken == 5
    assert run.learner.loss.step.tolist() == [1, 2]
    assert "5 broken" in repr(run)


def test_what_a_resumed_run_did_again_is_there_once(journal, tmp_path):
    sizes = []
    for step in range(6):
        sizes.append(journal.size())
        journal.write("learner/loss", step=step, value=1.0)
    journal.write(RESUME, since=sizes[3], after=-1, stream="khi")
    for step in range(3, 8):
        journal.write("learner/loss", step=step, value=2.0)
    loss = billow.load_run(tmp_path).learner.loss
    assert loss.step.tolist() == list(range(8))
    assert loss.value.tolist() == [1.0] * 3 + [2.0] * 5


def test_files_of_several_processes_are_merged_by_time(journal, tmp_path):
    with Journal(tmp_path / "journal" / "another.jsonl", "another") as another:
        for step in range(6):
            (journal, another)[step % 2].write("learner/loss", step=step, value=1.0)
            time.sleep(1e-4)  # so that no two have the same time
    assert billow.load_run(tmp_path).learner.loss.step.tolist() == list(range(6))


def test_a_folder_without_a_journal_is_refused(tmp_path):
    with pytest.raises(DataError, match="run folder"):
        billow.load_run(tmp_path)


def test_importing_the_package_imports_nothing_heavy():
    code = (
        "import sys, workflow; print(sorted({'numpy', 'ray', 'yaml', 'rich'} & set(sys.modules)))"
    )
    shown = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert shown.stdout == "[]\n"

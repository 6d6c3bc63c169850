"""The journal: every line valid JSON, whole and at once; read back whatever was killed."""

from __future__ import annotations

import enum
import json
import math
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import numpy as np
import pytest

from workflow.data.types import Key, StreamState
from workflow.errors import DataError
from workflow.state.journal import Journal, encode, number, read_journal
from workflow.state.journal_reader import JournalTail


def lines_of(path):
    return [json.loads(line, parse_constant=_refuse) for line in path.read_text().splitlines()]


def _refuse(constant):
    raise AssertionError(f"{constant} is not JSON")


def journal_in(folder, source="run"):
    return Journal(folder / "journal" / f"{source}.jsonl", source)


def test_an_event_is_one_line_with_time_source_name_and_fields(tmp_path):
    before = time.time()
    with journal_in(tmp_path, "learner-0") as journal:
        journal.write("learner/loss", value=0.25, step=3, terms={"kl": 0.1})
        written = lines_of(journal.path)
    (event,) = written
    assert before - 1e-6 <= event.pop("t") <= time.time() + 1e-6
    assert event == {
        "source": "learner-0",
        "event": "learner/loss",
        "value": 0.25,
        "step": 3,
        "terms": {"kl": 0.1},
    }


class Colour(enum.Enum):
    RED = "red"


@pytest.mark.parametrize(
    ("value", "plain"),
    [
        (np.float32(0.5), 0.5),
        (np.int64(7), 7),
        (np.bool_(True), True),
        (np.array([[1, 2]]), [[1, 2]]),
        (float("nan"), "NaN"),
        (np.float32("inf"), "Infinity"),
        (-math.inf, "-Infinity"),
        ([1.0, math.nan], [1.0, "NaN"]),
        (np.array([np.nan, 1.0]), ["NaN", 1.0]),
        ({"kl": np.float64("nan")}, {"kl": "NaN"}),
        ({np.int64(3): 1.5}, {"3": 1.5}),
        (Key("simulation", 700, 2), ["simulation", 700, 2]),
        (StreamState.PRODUCER_LOST, "producer_lost"),
        (frozenset({"b", "a"}), ["a", "b"]),
        (Path("/a/b"), "/a/b"),
        (ValueError("torn"), "torn"),
        ("two\nlines \u2028 \ud800 [red]", "two\nlines \u2028 \ud800 [red]"),
        (None, None),
    ],
)
def test_any_value_becomes_one_line_of_valid_json(value, plain):
    line = encode({"value": value})
    assert line.count(b"\n") == 1
    assert line.endswith(b"\n")
    assert json.loads(line, parse_constant=_refuse) == {"value": plain}


@pytest.mark.parametrize(
    ("value", "wanted"),
    [(3, 3.0), (0.5, 0.5), ("Infinity", math.inf), ("12", None), (None, None), (True, None)],
)
def test_numbers_of_events_come_back(value, wanted):
    assert number(value) == wanted
    assert math.isnan(number("NaN"))


def test_threads_do_not_tear_each_others_lines(tmp_path):
    with journal_in(tmp_path) as journal:

        def write(name):
            for i in range(200):
                journal.write("test/count", value=i, who=name, pad="x" * 300)

        threads = [threading.Thread(target=write, args=(n,)) for n in "abcd"]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    events = list(read_journal(tmp_path))
    for name in "abcd":
        assert [e["value"] for e in events if e["who"] == name] == list(range(200))


def test_every_event_is_on_the_file_before_write_returns_even_for_kill_9(tmp_path):
    code = (
        "import sys, os, signal\n"
        "from pathlib import Path\n"
        "from workflow.state.journal import Journal\n"
        "j = Journal(Path(sys.argv[1]) / 'journal' / 'x.jsonl', 'x')\n"
        "for i in range(500): j.write('test/count', value=i)\n"
        "os.kill(os.getpid(), signal.SIGKILL)\n"
    )
    killed = subprocess.run([sys.executable, "-c", code, str(tmp_path)], timeout=60, check=False)
    assert killed.returncode == -signal.SIGKILL
    assert [e["value"] for e in read_journal(tmp_path)] == list(range(500))


@pytest.mark.medium
def test_held_events_are_written_in_time_though_who_said_them_says_no_more(tmp_path):
    code = (
        "import sys, os, signal, time\n"
        "from pathlib import Path\n"
        "from workflow.state.journal import Journal\n"
        "j = Journal(Path(sys.argv[1]) / 'journal' / 'x.jsonl', 'x', hold_s=0.05)\n"
        "for i in range(500): j.write('test/count', value=i)\n"
        "until = time.monotonic() + 2\n"
        "while time.monotonic() < until: pass\n"  # busy, and does not look after its journal
        "j.write('test/count', value=500)\n"
        "os.kill(os.getpid(), signal.SIGKILL)\n"
    )
    killed = subprocess.run([sys.executable, "-c", code, str(tmp_path)], timeout=60, check=False)
    assert killed.returncode == -signal.SIGKILL
    assert [e["value"] for e in read_journal(tmp_path)][:500] == list(range(500))


def test_held_events_are_on_the_file_for_who_asks_for_a_place_and_at_the_end(tmp_path):
    path = tmp_path / "x.jsonl"
    with Journal(path, "x", hold_s=60) as journal:
        journal.write("a/b", value=0)
        assert not list(read_journal(path))
        assert journal.size() > 0
        assert [e["value"] for e in read_journal(path)] == [0]
        journal.write("a/b", value=1)
        said = time.time()
    first, last = read_journal(path)
    assert (first["value"], last["value"]) == (0, 1)
    assert first["t"] <= last["t"] <= said  # of when it was said
    with pytest.raises(ValueError, match="the journal is closed"):
        journal.write("a/b")


def test_held_events_that_a_full_disk_does_not_take_are_counted(tmp_path, monkeypatch):
    with Journal(tmp_path / "x.jsonl", "x", hold_s=60) as journal:
        with monkeypatch.context() as full:
            full.setattr(os, "write", lambda file, data: os.pwrite(-1, data, 0))
            for lines in (2, 3):
                for i in range(lines):
                    journal.write("a/b", value=i)
                journal.size()
        journal.write("a/b", value=4)
    assert [e["value"] for e in read_journal(tmp_path / "x.jsonl")] == [5, 4]


@pytest.mark.parametrize("hold_s", [0, 0.01])
def test_an_event_that_cannot_be_written_is_counted_and_costs_no_other(tmp_path, hold_s):
    endless = []
    endless.append(endless)
    with Journal(tmp_path / "x.jsonl", "x", hold_s=hold_s) as journal:
        journal.write("a/b", value=0)
        journal.write("a/b", value=endless)
        time.sleep(3 * hold_s)
        journal.write("a/b", value=2)
    told = [(e["event"], e["value"]) for e in read_journal(tmp_path / "x.jsonl")]
    assert sorted(told) == [("a/b", 0), ("a/b", 2), ("journal/lost", 1)]


def test_a_torn_last_line_is_passed_over_and_counted(tmp_path):
    with journal_in(tmp_path) as journal:
        journal.write("a/b", value=1)
    for torn in (b'{"t": 5, "source": "x", "ev', b"\xff\xfe\x00", b"\x00" * 40 + b"\n"):
        other = tmp_path / "journal" / "other.jsonl"
        other.write_bytes(encode({"t": 1.0, "source": "o", "event": "c/d"}) + torn)
        events = read_journal(tmp_path)
        assert [e["event"] for e in events] == ["c/d", "a/b"]
        assert events.torn == {str(other): 1}


@pytest.mark.parametrize(
    "broken", [b"{torn\n", b"[1, 2]\n", b'{"event": "a/b"}\n', b"\n", b'{"t":"x","event":"e"}\n']
)
def test_a_broken_line_elsewhere_names_file_and_line(tmp_path, broken):
    good = encode({"t": 1.0, "source": "o", "event": "c/d"})
    file = tmp_path / "x.jsonl"
    file.write_bytes(good + broken + good)
    events = read_journal(file)
    with pytest.raises(DataError, match=r"x\.jsonl, line 2 is not a JSON object"):
        list(events)


def test_files_are_merged_by_time(tmp_path):
    for source, times in (("a", [1, 4, 5]), ("b", [2, 3, 6])):
        lines = [encode({"t": float(t), "source": source, "event": "x/y"}) for t in times]
        (tmp_path / f"{source}.jsonl").write_bytes(b"".join(lines))
    assert [e["t"] for e in read_journal(tmp_path)] == [1, 2, 3, 4, 5, 6]


def test_a_folder_without_a_journal_is_a_data_error(tmp_path):
    with pytest.raises(DataError, match="no journal found"):
        read_journal(tmp_path / "nowhere")
    (tmp_path / "journal").mkdir()
    assert list(read_journal(tmp_path)) == []


def test_a_journal_that_is_opened_again_cuts_the_torn_line_and_says_so(tmp_path):
    with journal_in(tmp_path) as journal:
        journal.write("a/b", value=1)
        path = journal.path
    with path.open("ab") as file:
        file.write(b'{"t": 17')
    with journal_in(tmp_path) as journal:
        journal.write("a/b", value=2)
    events = list(read_journal(tmp_path))
    assert [(e["event"], e["value"]) for e in events] == [
        ("a/b", 1),
        ("journal/torn", 8),
        ("a/b", 2),
    ]


def test_a_journal_of_nothing_but_a_long_torn_line_starts_empty(tmp_path):
    path = tmp_path / "x.jsonl"
    path.write_bytes(b"x" * 200_000)
    with Journal(path, "x"):
        pass
    assert [(e["event"], e["value"]) for e in read_journal(path)] == [("journal/torn", 200_000)]


def test_a_full_disk_loses_events_but_neither_the_run_nor_the_count(tmp_path, monkeypatch):
    with journal_in(tmp_path) as journal:
        journal.write("a/b", value=0)
        real = os.write

        # room for ten more bytes, then none
        attempts = iter([10])

        def ten_bytes_then_full(file, data):
            room = next(attempts, None)
            if room is None:
                raise OSError(28, "No space left on device")
            return real(file, data[:room])

        monkeypatch.setattr(os, "write", ten_bytes_then_full)
        journal.write("a/b", value=1)
        journal.write("a/b", value=2)
        assert journal.lost == 2
        monkeypatch.undo()
        journal.write("a/b", value=3)
        assert journal.lost == 0
    assert [(e["event"], e["value"]) for e in read_journal(tmp_path)] == [
        ("a/b", 0),
        ("journal/lost", 2),
        ("a/b", 3),
    ]


def test_writing_to_a_closed_journal_is_an_error(tmp_path):
    journal = journal_in(tmp_path)
    journal.close()
    journal.close()
    with pytest.raises(ValueError, match="the journal is closed"):
        journal.write("a/b")


# ---------------------------------------------------------------- following


def test_a_follower_sees_each_event_once_and_new_files_too(tmp_path):
    follower = JournalTail(tmp_path)
    assert follower.new() == []
    with journal_in(tmp_path, "a") as a:
        a.write("x/y", value=1)
        assert [e["value"] for e in follower.new()] == [1]
        assert follower.new() == []
        with journal_in(tmp_path, "b") as b:
            b.write("x/y", value=2)
            a.write("x/y", value=3)
            assert [e["value"] for e in follower.new()] == [2, 3]


def test_a_follower_waits_for_the_rest_of_a_line(tmp_path):
    file = tmp_path / "x.jsonl"
    line = encode({"t": 1.0, "source": "o", "event": "c/d"})
    file.write_bytes(line[:20])
    follower = JournalTail(tmp_path)
    assert follower.new() == []
    with file.open("ab") as more:
        more.write(line[20:])
    assert len(follower.new()) == 1


def test_a_follower_counts_broken_lines_and_goes_on(tmp_path):
    good = encode({"t": 1.0, "source": "o", "event": "c/d"})
    (tmp_path / "x.jsonl").write_bytes(good + b"{broken\n" + good)
    follower = JournalTail(tmp_path)
    assert len(follower.new()) == 2
    assert follower.broken == 1


def test_what_learners_said_of_a_checkpoints_weights_is_not_undone_with_what_came_after_it(
    tmp_path,
):
    """They say it when it has been begun already; nobody will say it again."""
    with Journal(tmp_path / "journal" / "run.jsonl", "run") as journal:
        journal.write("reduce/update", step=9)
        since = journal.size()
        for step in (9, 10):
            journal.write("weights/digest", step=step, learner="learner-0", value="ab")
        journal.write("reduce/update", step=10)
        journal.write("run/resume", step=10, since=since, after=0, stream="khi")
        journal.write("reduce/update", step=10)
    told = [(event["event"], event.get("step")) for event in read_journal(tmp_path)]
    assert told == [
        ("reduce/update", 9),
        ("weights/digest", 9),
        ("run/resume", 10),
        ("reduce/update", 10),
    ]

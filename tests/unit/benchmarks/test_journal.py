"""The arithmetic of `billow bench journal`; the timing itself is not tested."""

import pytest

from benchmarks.pipeline import journal


def test_both_ways_to_load_see_the_same_events(tmp_path):
    whole, each = journal.loads(tmp_path, 50)
    assert whole["case"].startswith("load 50 events")
    assert each["billow"] * 50 == pytest.approx(1e6 * whole["billow"])
    file = tmp_path / "journal" / "run.jsonl"
    by_hand = journal._by_hand(file, 50)
    run = journal.load_run(tmp_path)
    assert sum(map(len, run.tables.values())) == 50
    assert run.learner.loss.value.tolist() == by_hand["learner/loss", "value"].tolist()


def test_what_is_written_at_a_pace_is_all_there(tmp_path):
    said, written, by_hand = journal.written(tmp_path, 0.05, 10)
    assert min(said, written, by_hand) > 0
    cases = [row["case"] for row in journal.followed(tmp_path / "journal-10", 0.05)]
    assert cases[0] == "reread for the terminal display"
    assert len((tmp_path / "journal-10" / "run.jsonl").read_bytes().splitlines()) == 50

"""What became of every box; the sums close, or say why not."""

import pickle
import random
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from workflow.data.types import Key
from workflow.errors import CheckpointError
from workflow.migrations.ledger import packed_ledger
from workflow.state.box_sets import SPAN, BoxSet
from workflow.state.ledger import BoxOutcome, Ledger, LedgerTable, restore_ledger


def key(iteration, box=0, stream="s"):
    return Key(stream, iteration, box)


def test_a_ledger_of_all_fates_closes():
    ledger = Ledger()
    for i in range(7):
        ledger.produced(key(i))
    for i in range(2, 6):
        ledger.received(key(i))
    for i in (2, 3, 4):
        ledger.transformed(key(i))
    ledger.trained([key(2)], [])
    ledger.end(key(3), BoxOutcome.HELD_OUT)
    ledger.end(key(5), BoxOutcome.DROPPED, by="subsample", why="short box")
    ledger.settle(default_why="the producer died before it was read")
    balance = ledger.balance()
    assert balance.closed, balance.open
    assert balance.fates == {
        "before_join": 2,
        "lost": 1,
        "dropped": 1,
        "held_out": 1,
        "trained": 1,
        "untrained": 1,
        "unread": 0,
    }
    assert sum(balance.fates.values()) == balance.produced == 7
    assert balance.received == balance.produced - 2 - 1
    assert balance.reasons["lost: stream: the producer died before it was read"] == 1
    assert balance.reasons["dropped: subsample: short box"] == 1


def test_training_again_counts_draws_and_replays_but_one_end():
    ledger = Ledger()
    ledger.received(key(1))
    ledger.transformed(key(1))
    ledger.trained([key(1), key(1)], [])
    ledger.trained([], [key(1)])
    balance = ledger.balance()
    assert (balance.drawn, balance.replayed) == (3, 1)
    assert balance.fates["trained"] == 1
    assert balance.closed


def test_a_received_box_without_an_end_keeps_the_ledger_open():
    ledger = Ledger()
    ledger.received(key(4, 2))
    ledger.settle(default_why="-")
    assert ledger.balance().open == ("s iteration 4 box 2: has no outcome",)


@pytest.mark.parametrize("fate", [BoxOutcome.HELD_OUT, BoxOutcome.UNTRAINED])
def test_two_ends_keep_the_ledger_open(fate):
    ledger = Ledger()
    ledger.received(key(1))
    ledger.transformed(key(1))
    ledger.trained([key(1)], [])
    ledger.end(key(1), fate)
    assert "several outcomes" in ledger.balance().open[0]


def test_an_end_that_contradicts_the_way_keeps_the_ledger_open():
    ledger = Ledger()
    ledger.received(key(1))
    ledger.end(key(1), BoxOutcome.HELD_OUT)  # never transformed into a sample
    ledger.transformed(key(2))
    ledger.trained([key(2)], [])  # never received
    assert len(ledger.balance().open) == 2


def test_a_sample_that_left_replay_after_it_was_trained_on_stays_trained():
    ledger = Ledger()
    for i in (1, 2):
        ledger.received(key(i))
        ledger.transformed(key(i))
    ledger.trained([key(1)], [])
    ledger.untrained([key(1), key(2)], by="shard-0", why="left replay")
    balance = ledger.balance()
    assert balance.closed
    assert (balance.fates["trained"], balance.fates["untrained"]) == (1, 1)


def test_streams_of_two_epochs_are_counted_apart():
    ledger = Ledger()
    ledger.received(key(5, stream="s#2"))
    ledger.end(key(5, stream="s#2"), BoxOutcome.DROPPED, by="x", why="y")
    ledger.produced(key(3, stream="s"))
    ledger.settle(default_why="the producer died")
    assert ledger.balance().fates["lost"] == 1  # not before_join: that is of another stream


def test_a_gap_in_the_stream_and_what_came_after_the_last_reader_are_told_apart():
    ledger = Ledger()
    for i in range(5):
        ledger.produced(key(i))
    for i in (0, 3):
        ledger.received(key(i))
        ledger.end(key(i), BoxOutcome.DROPPED, by="x", why="y")
    ledger.settle(default_why="the producer died")
    reasons = ledger.balance().reasons
    assert reasons["lost: stream: its queue dropped it, or no reader was there"] == 2
    assert reasons["lost: stream: the producer died"] == 1


def restored(state, until=lambda key: True):
    ledger = Ledger()
    restore_ledger(ledger, state, until=until)
    return ledger


def after_random_events(seed, *, resumes):
    rng, ledger, table = random.Random(seed), Ledger(), LedgerTable()
    for turn in range(3000):
        box = key(rng.randrange(40) ** 9, rng.randrange(8), rng.choice("abc"))
        match rng.randrange(5):
            case 0:
                ledger.trained([box], [box] * rng.randrange(3))
            case 1:
                ledger.untrained([box], by="shard", why="evicted")
            case 2:
                ledger.end(box, rng.choice([BoxOutcome.LOST, BoxOutcome.HELD_OUT]))
            case _:
                rng.choice([ledger.produced, ledger.received, ledger.transformed])(box)
        if resumes and turn % 10 == 0:
            state = table.of(ledger)
            if turn % 700 == 0:
                ledger, table = restored(state), LedgerTable()
    ledger.settle(default_why="-")
    balance = ledger.balance()
    fates = {box: entry.fates for box, entry in ledger.entries.items()}
    return replace(balance, open=sorted(balance.open)), fates, len(ledger.entries)


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(3))
def test_packing_and_resuming_change_no_outcome_total_or_discrepancy(seed, monkeypatch):
    expected = after_random_events(seed, resumes=False)
    monkeypatch.setattr("workflow.state.ledger_entries.CACHED", 16)
    monkeypatch.setattr("workflow.state.packed_map.PAGE_ROWS", 16)
    assert after_random_events(seed, resumes=True) == expected


def long_ledger(count, boxes):
    ledger = Ledger()
    keys = [key(50 * (i // boxes), i % boxes) for i in range(count)]
    ledger.sampled(keys)
    ledger.trained(keys, keys)
    return ledger


@pytest.mark.medium
@pytest.mark.parametrize("boxes", [1, 10_000])
def test_an_old_entry_takes_less_than_half_a_byte_of_a_checkpoint(boxes):
    states = (LedgerTable().of(long_ledger(count, boxes)) for count in (10_240, 30_720))
    short, long = (sum(array.nbytes for array in state.values()) for state in states)
    assert long - short < 0.5 * 20_480


def test_a_stored_ledger_of_format_3_opens_and_still_detects_a_second_outcome():
    state = load_file(Path(__file__).parents[2] / "released/ledger-format-3/ledger.safetensors")
    assert len(state["boxes"])
    assert len(state["pages"])
    state |= packed_ledger(state)
    ledger = restored(state)
    assert ledger.balance() == long_ledger(3000, 4).balance()
    ledger.end(key(50, 3), BoxOutcome.HELD_OUT)
    assert ledger.balance().open == (
        "s iteration 50 box 3: has several outcomes: trained, held_out",
    )
    assert len(restored(state, lambda box: box.iteration != 50).entries) == 2996
    with pytest.raises(CheckpointError, match="Cannot restore the ledger"):
        restored({**state, "pages": state["pages"][:-9]})


def test_a_restore_looks_only_at_the_pages_that_may_be_ahead(monkeypatch):
    monkeypatch.setattr("workflow.state.ledger_entries.CACHED", 16)
    monkeypatch.setattr("workflow.state.packed_map.PAGE_ROWS", 16)
    state, asked, ledger = LedgerTable().of(long_ledger(2000, 4)), [], Ledger()
    ahead = restore_ledger(
        ledger,
        state,
        until=lambda box: asked.append(box) or box.iteration < 50 * 470,
        accepts_all=lambda stream, first, last: last < 50 * 470,
    )
    assert (len(ahead), len(ledger.entries), len(set(ledger.entries))) == (120, 1880, 1880)
    assert len(asked) < 160
    assert ledger.balance().fates == long_ledger(1880, 4).balance().fates
    assert ledger.entries.iterations("s").tolist() == [*range(0, 50 * 470, 50)]
    assert ledger.entries.boxes("s", 100) == [0, 1, 2, 3]
    ledger.produced(key(50 * 470))
    assert ledger.without_end() == [key(50 * 470)]


@pytest.mark.parametrize("seed", range(3))
def test_sets_of_boxes_get_the_outcomes_that_a_dict_records(seed, monkeypatch):
    monkeypatch.setattr("workflow.state.ledger_entries.CACHED", 8)
    monkeypatch.setattr("workflow.state.packed_map.PAGE_ROWS", 4)
    rng, ledger, expected = random.Random(seed), Ledger(), {}
    indices = [*range(6), *np.arange(SPAN - 3, SPAN + 3), 2**40]
    boxes = [key(i, box, stream) for i in range(9) for box in indices for stream in "ba"]
    for _ in range(60):
        some = rng.sample(boxes, 12)
        sent = pickle.loads(pickle.dumps(BoxSet(some)))
        assert ([*sent], len(sent)) == (sorted(some), 12)
        outcome = rng.choice([BoxOutcome.TRAINED, BoxOutcome.UNTRAINED, BoxOutcome.HELD_OUT])
        if outcome is BoxOutcome.TRAINED:
            some = [box for box in some if outcome not in expected.get(box, ())]
            assert [*ledger.trained_on(sent, drawn=12, replayed=0)] == sorted(some)
        elif outcome is BoxOutcome.UNTRAINED:
            some = [box for box in some if box not in expected]
            ledger.untrained(sent, by="shard", why="evicted")
        else:
            ledger.held_out(sent)
        for box in some:
            expected.setdefault(box, []).append(outcome)
    assert max(len(ledger.entries._cache), len(ledger.entries.changed.masks)) <= 8
    for entries in (ledger.entries, restored(LedgerTable().of(ledger)).entries):
        assert len(entries) == len(expected)
        assert {box: [f[0] for f in entry.fates] for box, entry in entries.items()} == expected

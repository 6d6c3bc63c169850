"""The choice for full queues as pure logic, against a model that is a plain list."""

from pathlib import Path

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from workflow.errors import ConfigError
from workflow.streams.backpressure import Backlog, Backpressure, Destination, check_backpressure

CHOICES = ("block", "drop_oldest", "drop_newest", "latest", "spill")
SPOOL = Path("spool")

orders = st.lists(
    st.one_of(st.none(), st.integers(1, 5)), max_size=60
)  # take, or put so many bytes


@given(
    on_full=st.sampled_from(CHOICES),
    on_no_reader=st.sampled_from(["wait", "spill"]),
    queue=st.integers(1, 4),
    room=st.integers(1, 12),
    orders=orders,
)
def test_what_is_put_is_taken_in_order_or_dropped_by_the_choice_and_bounds_hold(
    on_full, on_no_reader, queue, room, orders
):
    assume(on_no_reader == "wait" or on_full in ("block", "spill"))
    pressure = Backpressure(
        on_full=on_full, on_no_reader=on_no_reader, queue=queue, spill_bytes=room, spool=SPOOL
    )
    limit = 1 if on_full == "latest" else queue
    backlog = Backlog(pressure)
    waiting, dropped, taken, refused = [], [], [], []
    for number, size in enumerate(orders):
        if size is None:
            entry = backlog.take()
            assert (entry.item if entry else None) == (waiting.pop(0) if waiting else None)
            taken += [entry.item] if entry else []
            continue
        place, gone = backlog.admit(size)
        if gone is not None:
            assert on_full in ("drop_oldest", "latest")
            assert gone.item == waiting.pop(0)
            dropped.append(gone.item)
        if place is Destination.NOWHERE:
            assert on_full == "drop_newest"
            assert len(waiting) == limit
            dropped.append(number)
        elif place is Destination.FULL:
            assert on_full in ("block", "spill")
            assert backlog.in_memory == limit
            refused.append(number)
        else:
            if place is Destination.DISK:
                assert "spill" in (on_full, on_no_reader)
                assert backlog.in_memory == limit, "memory comes first"
            backlog.add(number, size, place)
            waiting.append(number)
        assert backlog.in_memory <= limit
        assert 0 <= backlog.disk_bytes <= room
        assert len(backlog) == len(waiting) >= backlog.in_memory
        assert backlog.high_water >= len(waiting)
    put = [number for number, size in enumerate(orders) if size is not None]
    assert sorted(taken + dropped + refused + waiting) == put
    assert taken == sorted(taken)
    assert [entry.item for entry in backlog.clear()] == waiting
    assert len(backlog) == backlog.in_memory == backlog.disk_bytes == 0


@given(on_full=st.sampled_from(["drop_oldest", "latest"]), queue=st.integers(1, 4), orders=orders)
def test_dropping_the_oldest_keeps_the_newest_whatever_happens(on_full, queue, orders):
    backlog = Backlog(Backpressure(on_full=on_full, queue=queue))
    last = None
    for number, size in enumerate(orders):
        if size is None:
            backlog.take()
        else:
            place, _ = backlog.admit(size)
            backlog.add(number, size, place)
            last = number
            newest = list(backlog._waiting)[-1].item
            assert newest == last


def test_the_disk_is_used_only_while_it_may_be():
    pressure = Backpressure(on_full="block", on_no_reader="spill", queue=1, spool=SPOOL)
    backlog = Backlog(pressure)
    backlog.add(0, 1, backlog.admit(1)[0])
    assert backlog.admit(1, may_spill=False) == (Destination.FULL, None)
    assert backlog.admit(1, may_spill=True) == (Destination.DISK, None)


@pytest.mark.parametrize(
    ("wrong", "says"),
    [
        ({"on_full": "discard"}, "on_full must be one of block.*got 'discard'"),
        ({"on_no_reader": "panic"}, "on_no_reader.*'panic'"),
        ({"queue": 0}, "at least 1 iteration"),
        ({"max_stall_s": 0.0}, "^max_stall_s"),
        ({"max_end_stall_s": 0.0}, "^max_end_stall_s"),
        ({"on_full": "spill"}, "requires a spool folder"),
        ({"on_no_reader": "spill"}, "requires a spool folder"),
        ({"on_no_reader": "spill", "on_full": "latest"}, "keeps every iteration"),
    ],
)
def test_a_choice_that_cannot_be_kept_is_refused(wrong, says):
    with pytest.raises(ConfigError, match=says):
        Backpressure(**wrong)


def test_two_queues_with_two_sizes_are_refused():
    check_backpressure(Backpressure(on_full="block"), {"QueueLimit": "5"})
    with pytest.raises(ConfigError, match=r"QueueLimit and QueueFullPolicy.*`queue`"):
        check_backpressure(
            Backpressure(on_full="latest"), {"QueueLimit": "5", "QueueFullPolicy": "Discard"}
        )

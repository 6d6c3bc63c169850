"""The stream of one-thread runs: bounded, copying, never waiting."""

from dataclasses import replace

import numpy as np
import pytest

from tests.support import stream_kit as kit
from workflow import streams
from workflow.data.types import StreamState
from workflow.errors import StreamError
from workflow.streams import Backpressure
from workflow.streams.memory import MemoryStream


def iterations(reader):
    return [iteration for iteration, *_ in kit.collect(reader)]


def test_a_full_stream_says_so_and_does_not_wait():
    stream = MemoryStream(name="s", pressure=Backpressure(queue=2), series=kit.series())
    reader = stream.reader()
    stream.put(kit.frames(10))
    assert not stream.full()
    stream.put(kit.frames(20))
    assert stream.full()
    with pytest.raises(StreamError, match=r"full\(\)"):
        stream.put(kit.frames(30))
    reader.poll().release()
    assert not stream.full()
    stream.put(kit.frames(30))
    stream.close()
    assert iterations(reader) == [20, 30]
    assert stream.stats()["dropped"] == 0


@pytest.mark.parametrize(
    ("on_full", "delivered", "full"),
    [
        ("drop_oldest", [0, 1, 6, 7], False),
        ("drop_newest", [0, 1, 2, 3], False),
        ("latest", [0, 1, 7], False),
        ("spill", [0, 1, 2, 3, 4, 5, 6, 7], False),
        ("block", [0, 1, 2], True),
    ],
)
def test_a_reader_that_stands_still_gets_what_it_gets_between_processes(
    tmp_path, on_full, delivered, full
):
    choice = Backpressure(on_full=on_full, queue=2, spool=tmp_path / "spool")
    stream = MemoryStream(name="s", pressure=choice, series=kit.series())
    reader = stream.reader()
    stream.put(kit.frames(0))
    held = reader.poll()
    for iteration in range(1, 8):
        if not stream.full():
            stream.put(kit.frames(iteration))
    assert stream.full() is full
    stream.close()
    held.release()
    assert [0, *iterations(reader)] == delivered
    assert reader.state() is StreamState.ENDED
    missed = stream.missed()
    lost = [] if on_full == "block" else sorted(set(range(8)) - set(delivered))
    assert [m.iteration for m in missed] == lost
    assert all((m.fate, m.why) == ("dropped", f"on_full {on_full}") for m in missed)
    assert stream.missed() == []
    assert stream.stats()["dropped"] == reader.stats()["gaps"] == len(lost)


def test_readers_share_one_queue_so_that_an_iteration_is_for_all_or_for_none():
    stream = MemoryStream(
        name="s", pressure=Backpressure(on_full="latest"), readers=2, series=kit.series()
    )
    fast, slow = stream.reader("a"), stream.reader("b")
    for iteration in range(4):
        stream.put(kit.frames(iteration))
        if (arrival := fast.poll()) is not None:
            arrival.release()
    stream.close()
    assert fast.poll() is None
    assert fast.state() is StreamState.RUNNING  # one more comes when the slow one has room
    slow.poll().release()
    assert iterations(fast) == iterations(slow) == [3]


def test_a_spill_comes_back_bit_equal_and_waits_when_its_disk_share_is_full(tmp_path):
    choice = Backpressure(on_full="spill", queue=1, spill_bytes=6000, spool=tmp_path / "spool")
    stream = MemoryStream(name="s", pressure=choice, series=kit.series())
    reader = stream.reader("s")
    put = 0
    while not stream.full():
        stream.put(kit.frames(put))
        put += 1
    assert put > 3
    with pytest.raises(StreamError, match=r"full\(\)"):
        stream.put(kit.frames(put))
    stream.close()
    for iteration, _, _, got in kit.collect(reader):
        for frame, wanted in zip(got, kit.frames(iteration), strict=True):
            kit.assert_equal_frames(frame, wanted, kit.series())


def test_an_abandoned_queue_is_lost_and_told():
    stream = MemoryStream(
        name="s", pressure=Backpressure(on_full="drop_newest"), series=kit.series()
    )
    reader = stream.reader()
    for iteration in range(3):
        stream.put(kit.frames(iteration))
    stream.abandon()
    assert [(m.iteration, m.fate) for m in stream.missed()] == [(1, "lost"), (2, "lost")]
    assert iterations(reader) == [0]
    assert reader.state() is StreamState.PRODUCER_LOST


def test_a_reader_never_sees_the_producers_later_writes():
    stream = MemoryStream(name="s", series=kit.series())
    reader = stream.reader()
    buffer = np.zeros(3, np.float32)
    frame = replace(kit.frames(10)[0], arrays={"e/weighting": buffer})
    stream.put([frame])
    buffer[:] = 7
    arrival = reader.poll()
    (got,) = arrival.read(arrival.boxes, ["e/weighting"])
    assert got.arrays["e/weighting"].tolist() == [0, 0, 0]
    assert not got.arrays["e/weighting"].flags.writeable


def test_every_awaited_reader_gets_every_iteration_and_a_late_one_what_follows():
    stream = MemoryStream(name="s", pressure=Backpressure(queue=3), readers=2, series=kit.series())
    first = stream.reader("a")
    stream.put(kit.frames(10))
    second = stream.reader("b")
    stream.put(kit.frames(20))
    late = stream.reader("c")
    stream.put(kit.frames(30))
    stream.close()
    assert [iterations(r) for r in (first, second, late)] == [[10, 20, 30], [10, 20, 30], [30]]


def test_a_reader_that_left_holds_nobody_up():
    stream = MemoryStream(name="s", pressure=Backpressure(queue=1), readers=2, series=kit.series())
    gone, here = stream.reader(), stream.reader()
    stream.put(kit.frames(10))
    gone.close()
    here.poll().release()
    assert not stream.full()


def test_an_abandoned_stream_is_lost_and_not_ended():
    stream = MemoryStream(name="s", series=kit.series())
    reader = stream.reader()
    stream.put(kit.frames(10))
    stream.abandon()
    stream.close()
    assert iterations(reader) == [10]
    assert reader.state() is StreamState.PRODUCER_LOST


def test_the_package_has_every_name_that_it_exports():
    assert [name for name in streams.__all__ if not hasattr(streams, name)] == []

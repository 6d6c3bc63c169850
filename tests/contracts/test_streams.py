"""One suite for every stream: what is put arrives, whatever carries it."""

import subprocess
import sys
import time
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest

from tests.support import stream_kit as kit
from transforms.subsample import Subsample
from workflow import streams
from workflow.data.arrays.ranges import select_ranges
from workflow.data.protocols import StreamReader, StreamWriter
from workflow.data.types import Dropped, StreamState
from workflow.errors import StreamError
from workflow.ingest import chain as chains
from workflow.streams.memory import MemoryStream


class Memory:
    def __init__(self, tmp_path, encoding):
        self.writer = MemoryStream(name="s", series=kit.series())
        self._left = list(kit.ITERATIONS)

    def reader(self):
        return self.writer.reader("s")

    def pump(self):
        """Put the next iteration where there is room, or say goodbye."""
        if not self._left:
            self.writer.close()
        elif not self.writer.full():
            self.writer.put(kit.frames(self._left.pop(0)))

    def stop(self):
        self.writer.close()


class FollowedFile(Memory):
    engine = "bp5"

    def __init__(self, tmp_path, encoding):
        self._path = tmp_path / f"out.{self.engine}"
        chosen = {} if encoding == "none" else {"encoding": encoding}
        self.writer = streams.open_writer(self.engine, self._path, kit.series(), **chosen)
        self.writer.full = lambda: False
        self._left = list(kit.ITERATIONS)

    def reader(self):
        self.pump()  # there is no BP file before its first step
        return streams.open_reader(self.engine, self._path, name="s")


class ReplayedFile(FollowedFile):
    def reader(self):
        for iteration in self._left:
            self.writer.put(kit.frames(iteration))
        self.writer.close()
        return streams.open_reader(self.engine, self._path, name="s")

    def pump(self):
        pytest.fail("a finished file is read without waiting")


class FollowedArchive(FollowedFile):
    engine = "zarr"


class ReplayedArchive(ReplayedFile):
    engine = "zarr"


class Hdf5(ReplayedFile):
    ending, read_by = "h5", "hdf5"

    def reader(self):
        super().reader().close()
        path = self._path.with_suffix(f".{self.ending}")
        kit.convert(self._path, path)
        return streams.open_reader(self.read_by, path, name="s")


class Json(Hdf5):
    ending, read_by = "json", "json"


class Sst:
    how = "all"

    def __init__(self, tmp_path, encoding):
        self._path = tmp_path / "out"
        self._process = subprocess.Popen(
            [sys.executable, kit.__file__, self.how, "sst", str(self._path), encoding],
            cwd=Path(__file__).parents[2],
        )

    def reader(self):
        return streams.open_reader("sst", self._path, name="s")

    def pump(self):
        """The writer runs by itself."""

    def stop(self):
        self._process.wait(kit.PATIENCE_S)


class Received(Sst):
    """Its end is held by a process apart."""

    def reader(self):
        return streams.open_reader("sst", self._path, name="s", apart=True)


class Pumped(Sst):
    """With a queue of ours, of one iteration: the others go over the disk."""

    how = "all_spilled"


CASES = [(kind, "none") for kind in (Memory, FollowedArchive, ReplayedArchive)]
CASES += [(kind, "group_based") for kind in (Hdf5, Json)]
CASES += [(Received, "variable_based")]
CASES += [
    (kind, encoding)
    for kind in (FollowedFile, ReplayedFile, Sst, Pumped)
    for encoding in kit.ENCODINGS
]


@pytest.fixture(params=CASES, ids=lambda case: f"{case[0].__name__}-{case[1]}")
def carrier(request, tmp_path):
    kind, encoding = request.param
    made = kind(tmp_path, encoding)
    yield made
    made.stop()


@pytest.mark.medium
def test_every_value_unit_offset_and_time_arrives_and_the_end_is_an_end(carrier):
    reader = carrier.reader()
    assert isinstance(reader, StreamReader)
    seen = kit.collect(reader, pump=carrier.pump)
    assert [iteration for iteration, *_ in seen] == list(kit.ITERATIONS)
    for iteration, _, boxes, got in seen:
        assert tuple((b.index, b.offset, b.extent, b.host) for b in boxes) == tuple(
            (b.index, b.offset, b.extent, b.host) for b in kit.BOXES
        )
        for frame, wanted in zip(got, kit.frames(iteration), strict=True):
            kit.assert_equal_frames(frame, wanted, kit.series())
            assert frame.key == wanted.key
    assert reader.state() is StreamState.ENDED
    assert reader.poll() is None
    assert reader.state() is StreamState.ENDED
    assert reader.stats()["iterations"] == len(kit.ITERATIONS)
    assert reader.stats()["last_iteration"] == kit.ITERATIONS[-1]
    assert reader.stats()["gaps"] == 0
    reader.close()


@pytest.mark.medium
def test_a_species_that_is_absent_is_a_reason_and_an_empty_box_is_an_empty_array(carrier):
    reader = carrier.reader()
    seen = kit.collect(reader, pump=carrier.pump, records=["i/momentum", "i/mass"], boxes=[0, 2])
    reader.close()
    offers = {iteration: set(offered) for iteration, offered, *_ in seen}
    assert all("e/momentum" in o and "E" in o for o in offers.values())
    assert {n: "i/momentum" in o and "i/mass" in o for n, o in offers.items()} == {
        10: True,
        20: False,
        30: True,
        50: True,
    }
    for iteration, _, _, (first, empty) in seen:
        if iteration == 20:
            assert [d.reason for d in (first, empty)] == ["missing: i/momentum"] * 2
            assert isinstance(first, Dropped)
            assert empty.key == ("s", 20, 2)
            continue
        n = kit.count("i", iteration, 0)
        assert first.arrays["i/momentum/x"].shape == first.arrays["i/mass"].shape == (n,)
        assert empty.arrays["i/momentum/x"].shape == empty.arrays["i/mass"].shape == (0,)
        assert empty.arrays["i/momentum/x"].dtype == np.float32


@pytest.mark.medium
def test_only_the_named_records_and_particles_of_the_named_boxes_come(carrier):
    draw = chains.draw_ranges([Subsample(particles=3, ranges=2)], seed=1)
    reader = carrier.reader()
    records = ["e/momentum/x", "e/momentum/y", "e/mass", "density"]
    seen = kit.collect(reader, pump=carrier.pump, records=records, boxes=[1], draw=draw)
    reader.close()
    for iteration, _, _, (frame,) in seen:
        assert set(frame.arrays) == set(records) == set(frame.units)
        wanted = kit.frames(iteration)[1].arrays
        np.testing.assert_array_equal(frame.arrays["density"], wanted["density"])
        assert frame.particles == {"e": kit.count("e", iteration, 1)}
        ranges = draw(frame.key, "e", frame.particles["e"])
        for axis in "xy":
            drawn = select_ranges(wanted[f"e/momentum/{axis}"], ranges)
            np.testing.assert_array_equal(frame.arrays[f"e/momentum/{axis}"], drawn)
        np.testing.assert_array_equal(frame.arrays["e/mass"], np.full(3, 0.003))


@pytest.mark.medium
def test_a_reader_holds_one_iteration_at_a_time_and_arrays_outlive_it(carrier):
    reader = carrier.reader()
    found = []

    def first():
        arrival = reader.poll()
        carrier.pump() if arrival is None else found.append(arrival)
        return arrival is not None

    kit.wait_for(first, "iteration")
    with pytest.raises(StreamError, match=r"release\(\)"):
        reader.poll()
    put = [array.nbytes for frame in kit.frames(10) for array in frame.arrays.values()]
    assert found[0].size() == sum(put), "known from metadata"
    frame = found[0].read(found[0].boxes, ["e/momentum"])[0]
    found[0].release()
    found[0].release()
    with pytest.raises(StreamError, match="released"):
        found[0].read(found[0].boxes, ["e/momentum"])
    kit.collect(reader, pump=carrier.pump)
    wanted = kit.frames(10)[0].arrays["e/momentum/x"]
    np.testing.assert_array_equal(frame.arrays["e/momentum/x"], wanted)
    assert not frame.arrays["e/momentum/x"].flags.writeable
    reader.close()


def test_the_writer_counts_and_refuses_a_put_after_its_goodbye(tmp_path):
    for writer in (
        MemoryStream(name="s", pressure=streams.Backpressure(queue=9), series=kit.series()),
        streams.open_writer("bp5", tmp_path / "x.bp5", kit.series()),
        streams.open_writer("zarr", tmp_path / "x.zarr", kit.series()),
    ):
        assert isinstance(writer, StreamWriter)
        began = time.monotonic()
        blocked_s = [writer.stats()["blocked_s"]]
        for iteration in kit.ITERATIONS:
            writer.put(kit.frames(iteration))
            blocked_s.append(writer.stats()["blocked_s"])
        elapsed_s = time.monotonic() - began
        stats = writer.stats()
        assert stats["iterations"] == len(kit.ITERATIONS)
        assert stats["bytes"] > 0
        if isinstance(writer, MemoryStream):  # it does no I/O and never waits
            assert set(blocked_s) == {0}
        else:
            assert all(before < after for before, after in pairwise(blocked_s))
            assert blocked_s[0] == 0
            assert blocked_s[-1] <= elapsed_s
        writer.close()
        with pytest.raises(StreamError, match="closed"):
            writer.put(kit.frames(60))

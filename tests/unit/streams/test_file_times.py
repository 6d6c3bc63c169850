"""No decision rests on fractions of a second in file times, and waiting takes few requests."""

import json
import os
import time
from pathlib import Path

import numpy as np
import pytest

from tests.support.sources.array_files import write_hdf5
from tests.support.whole_seconds import round_file_times
from tests.unit.streams.test_array_series import Follower
from workflow.state.file_times import SECOND_NS, ChangeWatch
from workflow.streams.files.queue import SCAN_S, FileQueue, fingerprint
from workflow.streams.sst.contact import writer_note_path
from workflow.streams.sst.presence import (
    ReaderPhase,
    ReaderRegistry,
    ReaderStatusFile,
    WriterState,
    WriterStatusFile,
)

SECOND = 1_000_000_000  # a Unix time, long before this host's


def in_one_second(*paths):
    for path in paths:
        os.utime(path, (SECOND, SECOND))


@pytest.fixture
def clock(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    return now


@pytest.mark.parametrize("seed", range(5))
def test_a_watch_misses_no_write_and_then_comes_to_rest(clock, seed):
    rng = np.random.default_rng(seed)
    skew_s = rng.uniform(-100, 100)
    watch = ChangeWatch()
    written = read = modified_ns = spared = 0
    for _ in range(500):
        clock[0] += rng.exponential(0.3)
        if rng.random() < 0.2:
            written += 1
            modified_ns = int(SECOND + clock[0] + skew_s) * SECOND_NS
            continue
        if watch.may_have_changed(((0, modified_ns),)):
            read = written
        else:
            spared += 1
        assert read == written
    assert spared > 50


def test_a_writer_sees_each_phase_of_its_reader(tmp_path):
    stream = str(tmp_path / "s")
    reader, readers = ReaderStatusFile.of(stream, "a"), ReaderRegistry(stream)
    for phase in ReaderPhase:
        reader.write(phase)
        in_one_second(reader.file.parent)
        readers.opened(1)
        assert readers.inside() == (phase is ReaderPhase.INSIDE)
    reader.remove()
    in_one_second(reader.file.parent)
    assert not readers.inside()


def test_a_writers_end_is_not_that_of_its_successor(tmp_path):
    contact = tmp_path / "s.sst"
    contact.write_text("first")
    note = writer_note_path(contact)
    note.write("open")
    contact.unlink()
    note.write("closed")
    contact.write_text("other")
    in_one_second(contact, note.file)
    assert note.life() is WriterState.CLOSED
    assert writer_note_path(contact).life() is WriterState.UNKNOWN


def test_the_status_that_an_earlier_release_left_blocks_no_stream(tmp_path):
    (tmp_path / "s.sst").write_text("new")
    (tmp_path / "s.writer").write_text(json.dumps({"state": "closed", "pid": 1}))
    assert writer_note_path(tmp_path / "s.sst").life() is WriterState.UNKNOWN


def test_rounding_does_not_count_as_silence(tmp_path, monkeypatch):
    (tmp_path / "data.0").touch()
    in_one_second(tmp_path / "data.0")
    monkeypatch.setattr(time, "time", lambda: SECOND + 2.5)
    assert WriterStatusFile(file=tmp_path / "billow.writer").silent_s() == 1.5


def test_a_file_that_grows_within_its_chunk_is_followed(tmp_path, clock):
    import h5py

    path = tmp_path / "u.h5"
    with h5py.File(path, "w") as file:
        file.create_dataset("u", data=np.ones((1, 4)), maxshape=(None, 4), chunks=(16, 4))
    follower = Follower(path, {"fields": {"u": {"axes": ["time", "x"]}}})
    for count in range(2, 6):
        follower.reader._close_store()  # HDF5 cannot open a file twice in one process
        with h5py.File(path, "a") as file:
            file["u"].resize(count, axis=0)
            file["u"][-1] = count
        in_one_second(path)
        follower.look(1)
    assert [values.flat[0] for values in follower.values] == [1, 2, 3, 4]


def openfoam_case(folder):
    for number in range(1000):
        (folder / f"{number / 10:g}").mkdir()
    for field in ("U", "p", "phi"):
        (folder / "99.9" / field).touch()
    (folder / "case.foam").touch()
    return folder / "case.foam", "vtk"


def files_without_a_suffix(folder):
    write_hdf5(folder / "out_0", {"u": np.ones(4)})
    for number in range(1, 500):
        os.link(folder / "out_0", folder / f"out_{number}")
    return folder / "out_*", "hdf5"


def zarr_store(folder):
    for name in ["", *map(str, range(100))]:
        (folder / name).mkdir(exist_ok=True)
        (folder / name / (".zarray" if name else ".zgroup")).touch()
    return folder, "zarr"


def test_the_latest_time_of_a_case_is_watched(tmp_path):
    case, _ = openfoam_case(tmp_path)
    in_one_second(*tmp_path.iterdir())
    before = fingerprint(case)
    (tmp_path / "99.9/U").write_text("values")
    assert fingerprint(case) != before


@pytest.mark.medium
@pytest.mark.parametrize("source", [openfoam_case, files_without_a_suffix, zarr_store])
def test_waiting_takes_few_requests(tmp_path, monkeypatch, clock, source):
    round_file_times(monkeypatch)
    queue = FileQueue(*source(tmp_path), idle_s=600, clock=time.monotonic)
    for clock[0] in (0, 2, 4):
        while queue.next():
            pass
    calls = []
    stat = os.stat
    monkeypatch.setattr(os, "stat", lambda path, **how: calls.append(path) or stat(path, **how))
    while clock[0] < 64:
        clock[0] += SCAN_S
        assert queue.next() is None
    assert 0 < len(calls) / 60 < 250


def test_a_file_that_its_folders_time_does_not_show_is_read_before_the_end(tmp_path, clock):
    queue = FileQueue(*files_without_a_suffix(tmp_path), idle_s=8, clock=time.monotonic)
    taken = []
    while not queue.over:
        if clock[0] == 5:
            os.link(tmp_path / "out_0", tmp_path / "out_500")
        in_one_second(tmp_path)
        taken += iter(queue.next, None)
        clock[0] += 1
    assert taken == [Path(tmp_path, f"out_{number}") for number in range(501)]

"""The frames of a checkpoint: few files of bounded size, written and read by each shard's node."""

import errno
import json
import os

import numpy as np
import pytest

from workflow.data.arrays import stored
from workflow.driver.checkpoints.shard_io import ShardIO
from workflow.errors import CheckpointError, NodeLost
from workflow.runtime.executor import InlineExecutor
from workflow.state import frame_files
from workflow.state.checkpoint import (
    ResumeState,
    read_resume_state,
    verify_checkpoint,
    write_checkpoint,
)
from workflow.state.frame_writer import MAX_FILES

VALUES, FRAME_BYTES = 64, 256


def frame(number):
    return stored.in_memory(np.full(VALUES, number, np.float32))


def replay(*shards):
    return {f"replay/{i}/data/u": stored.stack(frames) for i, frames in enumerate(shards)}


def write(folder, step, arrays, **options):
    rest = ResumeState(arrays=arrays)
    return write_checkpoint(
        folder, step=step, state={}, moments={}, facts={}, keep=2, rest=rest, **options
    )


def files(checkpoint):
    return {file: file.stat() for file in (checkpoint / "frames").iterdir()}


def assert_equal(found, arrays):
    assert found.keys() == arrays.keys()
    for name, array in arrays.items():
        np.testing.assert_array_equal(np.asarray(found[name]), np.asarray(array))


class Nodes(InlineExecutor):
    """Records the shards that are given work. The node of shard 1 can have a fault."""

    def __init__(self, fault=""):
        super().__init__()
        self.fault, self.used, self.moved, self._silent = fault, [], [], []

    def beside_shard(self, shard, work, *, payloads=0):
        def faulty():
            if self.fault != "another file system":
                raise NodeLost("its process died")
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(frame_files, "FOLDER", "absent")
                return work()

        self.used.append(shard)
        fails = self.fault and shard == 1
        call = super().beside_shard(shard, faulty if fails else work, payloads=payloads)
        self._silent += [call] if fails and self.fault == "silent" else []
        return call

    def wait_for_helpers(self, calls, within_s):
        return [call for call in calls if call not in self._silent]

    def result(self, call):
        assert call not in self._silent
        return super().result(call)

    def move(self, sources, shard):
        self.moved += [shard] * len(sources)


@pytest.mark.medium
@pytest.mark.parametrize("evicts", [False, True])
def test_files_stay_few_and_mostly_needed_and_frames_are_seldom_written_again(tmp_path, evicts):
    rng, held, written = np.random.default_rng(0), [], {}
    for step in range(40):
        if evicts and len(held) >= 16:
            held = [held[i] for i in sorted(rng.choice(16, 12, replace=False))]
        held += [frame(4 * step + i) for i in range(4)]
        found = files(path := write(tmp_path, step, replay(held)))
        assert len(found) <= MAX_FILES
        assert sum(file.st_size for file in found.values()) <= 2 * len(held) * FRAME_BYTES
        written |= {file.name: status.st_size for file, status in found.items()}
    assert_equal(read_resume_state(path).arrays, replay(held))
    assert sum(written.values()) < 3 * 160 * FRAME_BYTES


@pytest.mark.parametrize("fault", ["", "dead", "silent", "another file system"])
def test_each_shard_writes_and_reads_its_frames_or_else_the_driver_does(tmp_path, caplog, fault):
    shared = frame(9)
    arrays = replay([frame(0), frame(1), frame(2), shared], [frame(3), frame(4), shared])
    path = write(tmp_path, 1, arrays, run_tasks=ShardIO(writers := Nodes(fault)).run)
    assert writers.used == [0, 1]
    assert [file.st_size for file in files(path).values()] == [3 * FRAME_BYTES] * 2
    loaded = ShardIO(readers := Nodes(fault)).load(read_resume_state(path).arrays)
    assert (readers.used, readers.moved) == ([0, 1], [0, 0, 0, 1, 1, 1])
    for file in files(path):
        file.unlink()
    assert_equal(loaded, arrays)
    assert caplog.text.count("The driver did so instead") == 2 * bool(fault)


def test_a_full_disk_is_reported_and_keeps_the_last_checkpoint(tmp_path, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    path = write(tmp_path, 1, replay([frame(0)]))
    monkeypatch.setattr(frame_files, "save_pieces", full)
    with pytest.raises(CheckpointError, match="No space left"):
        write(tmp_path, 2, replay([frame(1)]), run_tasks=ShardIO(Nodes()).run)
    assert [*tmp_path.iterdir()] == [path]
    verify_checkpoint(path)


def test_a_truncated_file_costs_only_its_last_frames_and_is_not_linked(tmp_path):
    arrays = replay([frame(i) for i in range(4)])
    (file,) = files(path := write(tmp_path, 1, arrays))
    os.truncate(file, 3 * FRAME_BYTES - 1)
    loaded = ShardIO(Nodes()).load(read_resume_state(path).arrays)
    intact = [stored.is_intact([row]) for row in loaded["replay/0/data/u"]]
    assert intact == [True, True, False, False]
    verify_checkpoint(write(tmp_path, 2, arrays))


def test_a_frame_that_returns_does_not_overwrite_the_file_that_is_named_after_it(tmp_path):
    frames = [frame(i) for i in range(4)]
    kept = frames, frames[1:], frames
    *_, earlier, last = (write(tmp_path, i, replay(some)) for i, some in enumerate(kept, 1))
    assert len(files(last)) == 2
    assert_equal(read_resume_state(earlier).arrays, replay(frames[1:]))
    assert_equal(read_resume_state(last).arrays, replay(frames))


def test_without_hard_links_all_frames_are_written_again(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", refuse)
    write(tmp_path, 1, replay(held := [frame(0)]))
    arrays = replay([*held, frame(1)])
    assert_equal(read_resume_state(write(tmp_path, 2, arrays)).arrays, arrays)


@pytest.mark.parametrize("location", [["../x", 0, 4, 0, 0], ["ab", -1, 4, 0, 0], ["ab", 0]])
def test_an_invalid_location_is_refused(tmp_path, location):
    index = json.loads((write(tmp_path, 1, replay([frame(0)])) / "frames.json").read_text())
    index["locations"] = dict.fromkeys(index["locations"], location)
    with pytest.raises((TypeError, ValueError)):
        frame_files.read_locations(index)

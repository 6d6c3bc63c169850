"""`billow record` and `billow replay` as a user types them, on streams between real processes."""

import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import zarr

from tests.support import stream_kit as kit
from workflow import streams
from workflow.data.types import StreamState

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]


class Processes:
    """Started by a test; whatever still runs at its end is killed."""

    def __init__(self):
        self._all = []

    def _start(self, *command):
        process = subprocess.Popen(
            [sys.executable, *map(str, command)],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self._all.append(process)
        return process

    def billow(self, *arguments):
        return self._start("-m", "workflow.commands.cli", *arguments)

    def writer(self, how, path, readers):
        """A simulation that waits for so many readers."""
        return self._start(kit.__file__, how, "sst", path, "variable_based", readers)

    def end(self):
        for process in self._all:
            process.kill()
            process.wait()
            process.stdin.close()
            process.stdout.close()


@pytest.fixture
def processes():
    started = Processes()
    yield started
    started.end()


def ended(process):
    """What it said, and its exit code."""
    said, _ = process.communicate(timeout=kit.PATIENCE_S)
    return said, process.returncode


def read(engine, path):
    """A stream to its end: what came, and how it ended."""
    reader = streams.open_reader(engine, path, name="s")
    seen = kit.collect(reader)
    state = reader.state()
    reader.close()
    return seen, state


def test_a_stream_is_recorded_beside_its_reader_and_replayed_bit_for_bit(processes, tmp_path):
    live, archive, again = tmp_path / "live.sst", tmp_path / "a.zarr", tmp_path / "again.sst"
    processes.writer("all", live, 2)
    recorder = processes.billow("record", live, "--out", archive)
    seen, state = read("sst", live)
    said, code = ended(recorder)
    assert (code, state) == (0, StreamState.ENDED), said
    assert "the stream ended: 4 outputs, 10 to 50; " in said
    assert "MiB/s" in said
    assert [iteration for iteration, *_ in seen] == list(kit.ITERATIONS)
    replay = processes.billow("replay", archive, "--stream", again, "--every", "0.01")
    replayed, state = read("sst", again)
    said, code = ended(replay)
    assert (code, state) == (0, StreamState.ENDED), said
    assert "ended after 4 outputs" in said
    kit.assert_same_bits(replayed, seen)
    assert processes.billow("record", live, "--out", archive).wait(kit.PATIENCE_S) == 2  # taken


def test_a_killed_recorder_leaves_whole_iterations_and_the_simulation_goes_on(processes, tmp_path):
    live, archive = tmp_path / "live.sst", tmp_path / "a.zarr"
    writer = processes.writer("endless", live, 2)
    recorder = processes.billow("record", live, "--out", archive)
    reader = streams.open_reader("sst", live, name="s")

    def next_iteration():
        writer.stdin.write("go\n")
        writer.stdin.flush()
        arrival = kit.wait_for(reader.poll, "iteration")
        frames = arrival.read(arrival.boxes, arrival.offers())
        arrival.release()
        return arrival.iteration, arrival.offers(), arrival.boxes, frames

    seen = [next_iteration() for _ in range(3)]
    follower = streams.open_reader("zarr", archive, name="s")
    kept = []
    for _ in seen:  # the archive is read while it grows
        arrival = kit.wait_for(follower.poll, "recorded iteration")
        frames = arrival.read(arrival.boxes, arrival.offers())
        kept.append((arrival.iteration, arrival.offers(), arrival.boxes, frames))
        arrival.release()
    assert follower.poll() is None
    assert follower.state() is StreamState.RUNNING
    recorder.kill()
    recorder.wait(kit.PATIENCE_S)
    kit.wait_for(
        lambda: follower.poll() is None and follower.state() is not StreamState.RUNNING, "end"
    )
    assert follower.state() is StreamState.PRODUCER_LOST
    follower.close()
    kit.assert_same_bits(kept, seen)
    late = processes.billow("record", live, "--out", tmp_path / "late.zarr")
    notes = tmp_path / "live.readers"
    kit.wait_for(
        lambda: any('"coming"' in n.read_text() for n in notes.glob("*[0-9]")), "late recorder"
    )
    late.send_signal(signal.SIGINT)  # at the writer's door: a reader that dies there would harm it
    late.wait(kit.PATIENCE_S)
    assert [next_iteration()[0] for _ in range(4)] == [30, 40, 50, 60]  # more than the queue holds
    reader.close()
    momentum = zarr.open_group(archive, mode="r")["data/particles/e/momentum/x"]
    wanted = np.concatenate([f.arrays["e/momentum/x"] for f in seen[0][3]])
    np.testing.assert_array_equal(momentum[: len(wanted)], wanted)


def test_a_lost_producer_is_lost_in_the_archive_and_in_its_replay(processes, tmp_path):
    live, archive, again = tmp_path / "live.sst", tmp_path / "a.zarr", tmp_path / "again.sst"
    writer = processes.writer("endless", live, 1)
    recorder = processes.billow("record", live, "--out", archive)
    assert writer.stdout.readline() == "open\n"
    writer.stdin.write("go\ngo\n")
    writer.stdin.flush()
    log = archive / "iterations" / "log.jsonl"
    kit.wait_for(lambda: log.exists() and log.read_bytes().count(b"\n") == 2, "two iterations")
    writer.kill()
    said, code = ended(recorder)
    assert code == 3, said
    assert "the producer was lost; the archive is marked incomplete: 2 outputs, 0 to 10; " in said
    replay = processes.billow("replay", archive, "--stream", again, "--every", "0")
    seen, state = read("sst", again)
    said, code = ended(replay)
    assert (code, state) == (3, StreamState.PRODUCER_LOST), said
    assert [iteration for iteration, *_ in seen] == [0, 10]
    assert "aborted (the producer was lost" in said


def test_an_interrupted_recording_is_closed(processes, tmp_path):
    live, archive = tmp_path / "live.sst", tmp_path / "a.zarr"
    writer = processes.writer("endless", live, 1)
    recorder = processes.billow("record", live, "--out", archive, "--records", "e/momentum")
    assert writer.stdout.readline() == "open\n"
    writer.stdin.write("go\n")
    writer.stdin.flush()
    log = archive / "iterations" / "log.jsonl"
    kit.wait_for(lambda: log.exists() and log.read_bytes().endswith(b"\n"), "iteration")
    recorder.send_signal(signal.SIGINT)
    said, code = ended(recorder)
    assert code == 130, said
    assert "interrupted; the archive was closed: 1 outputs, 0 to 0; " in said
    seen, state = read("zarr", archive)
    assert state is StreamState.ENDED
    assert [(n, offers) for n, offers, *_ in seen] == [(0, ("e/charge", "e/mass", "e/momentum"))]

"""Peak memory of a process that reads a whole stream, as a transform actor does.

    python -m benchmarks.streaming.stream_memory TOTAL_MB STEP_MB

Prints the increase in peak memory, in bytes, over reading small steps in the same process. Every
record of every iteration is read, so selective reads save nothing.
"""

from __future__ import annotations

import dataclasses
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from benchmarks.common.processes import ROOT, call
from benchmarks.streaming.stream_case import Repeated
from workflow import streams
from workflow.data.types import Frame, StreamState
from workflow.ingest.actors.transform_actor import TransformActor
from workflow.streams.sst.contact import Contact

SMALL_MB, SMALL_STEPS = 0.1, 20


@dataclass(frozen=True)
class Everything:
    """A transform that needs all records, and keeps one number."""

    def needs(self) -> tuple[str, ...]:
        return Repeated(megabytes=SMALL_MB, last=0).offers()

    def makes(self) -> Mapping[str, tuple[int, ...]]:
        return {"particles": (1,)}

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        total = sum(float(array[-1]) for array in frame.arrays.values())
        return dataclasses.replace(frame, arrays={**frame.arrays, "particles": np.array([total])})


def growth(total_mb: float, step_mb: float) -> int:
    """By how many bytes the peak memory of a fresh receiver rises with steps of this size."""
    command = [
        sys.executable,
        "-m",
        "benchmarks.streaming.stream_memory",
        str(total_mb),
        str(step_mb),
    ]
    return int(call(command))


def _receive(step_mb: float, steps: int) -> int:
    """Read a stream to its end; the peak memory of this process until then. [bytes]"""
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as folder:
        path = str(Path(folder) / "s")
        rest = ["produce", path, str(step_mb), str(steps)]
        command = [sys.executable, "-m", "benchmarks.streaming.stream_baselines", *rest]
        with subprocess.Popen(command, cwd=ROOT) as writer:
            try:
                came = _drain(path)
            except BaseException:
                writer.kill()  # it would wait for readers for ever
                raise
    if came != steps:
        raise RuntimeError(f"{came} of {steps} iterations arrived")
    return _peak()


def _peak() -> int:
    """Of this process; getrusage(2) would count what its parent had when it was forked."""
    status = Path("/proc/self/status").read_text()
    return 1024 * int(status.partition("VmHWM:")[2].split()[0])


def _drain(path: str) -> int:
    """Take every iteration of a stream; how many came."""
    actor = TransformActor(
        name="receiver",
        chain=[Everything()],
        normaliser=None,
        seed=1,
        shards=1,
        make_reader=lambda name, contact: streams.open_reader("sst", contact.path, name=name),
    )
    actor.open("s", Contact(path=path))
    count = 0
    state = StreamState.RUNNING
    while state not in (StreamState.ENDED, StreamState.PRODUCER_LOST):
        values = actor.poll_and_transform()
        if values is None:
            time.sleep(0.0005)
            continue
        polled = values[0]
        state = polled.state
        if polled.transformed is not None:
            count += len(polled.transformed.made)
    actor.close()
    return count


if __name__ == "__main__":
    total, size = map(float, sys.argv[1:])
    before = _receive(SMALL_MB, SMALL_STEPS)
    print(_receive(size, round(total / size)) - before)

"""Baselines for `billow bench stream`, with the writer and the reader in separate processes.

    python -m benchmarks.streaming.stream_baselines WAY PATH MEGABYTES STEPS [SETTING ...]

    put, get    plain ADIOS2: an iteration's variables without attributes, over SST or through a BP5
                file; the upper bound for anything built on ADIOS2
    produce     Billow's writer
    older       the same with the copy of ADIOS2 2.12, which `load` needs
    read        Billow's reader; with `placed`, it runs with its usual process environment
    load        a loader that follows openPMD-api's documentation: reads the training records in
                full and samples them into a buffer

Readers print the seconds per step, excluding the first quarter of the steps.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.streaming.stream_case import LEARNT, PARTICLES, Repeated
from workflow import streams
from workflow.data.types import Array, Frame, Hosting, StreamState
from workflow.streams.sst.generations import OLDER, older_environment, remedy
from workflow.streams.sst.presence import adios_version

SETTINGS = ("bp5", "selected", "prompt", "kept", "placed")
MODULE = "benchmarks.streaming.stream_baselines"


def first_frame(megabytes: float) -> Frame:
    """The one box that all ways send."""
    producer = Repeated(megabytes=megabytes, last=0)
    return next(producer.iterations(1, hosting=Hosting.INLINE))[0]


def put(path: str, megabytes: float, steps: int, settings: Sequence[str]) -> None:
    """An ADIOS2 writer."""
    from workflow.streams.adios.engine import bindings

    sockets = _tuned(settings)
    adios = bindings.ADIOS()
    io = adios.DeclareIO("put")
    io.SetEngine("BP5" if "bp5" in settings else "SST")
    io.SetParameters({} if "bp5" in settings else {"QueueLimit": "2"})
    engine = io.Open(path, bindings.Mode.Write)
    arrays = {name: np.array(a) for name, a in first_frame(megabytes).arrays.items()}
    variables = {n: io.DefineVariable(n, a, a.shape, (0,), a.shape) for n, a in arrays.items()}
    began = time.perf_counter()
    for _ in range(steps):
        engine.BeginStep(bindings.StepMode.Append, -1.0)
        if sockets is not None:
            sockets.turn()
        for name, array in arrays.items():
            engine.Put(variables[name], array, bindings.Mode.Deferred)
        engine.EndStep()
    engine.Close()
    print((time.perf_counter() - began) / steps)


def get(path: str, megabytes: float, steps: int, settings: Sequence[str]) -> None:
    """An ADIOS2 reader of what is learnt from."""
    from workflow.streams.adios.engine import bindings

    sockets = _tuned(settings)
    adios = bindings.ADIOS()
    io = adios.DeclareIO("get")
    io.SetEngine("BP5" if "bp5" in settings else "SST")
    io.SetParameters({"SpeculativePreloadMode": "OFF"} if "selected" in settings else {})
    if "bp5" not in settings:
        _wait_for(path)
    engine, ends = io.Open(path, bindings.Mode.Read), []
    while engine.BeginStep(bindings.StepMode.Read, -1.0) == bindings.StepStatus.OK:
        if sockets is not None:
            sockets.turn()
        got = []
        for name in LEARNT:
            variable = io.InquireVariable(name)
            got.append(np.empty(variable.Shape(), np.float32))
            engine.Get(variable, got[-1], bindings.Mode.Deferred)
        engine.EndStep()  # which performs them
        ends.append(time.perf_counter())
    engine.Close()
    report(ends, steps)


def produce(path: str, megabytes: float, steps: int, settings: Sequence[str]) -> None:
    """Billow's writer."""
    producer = Repeated(megabytes=megabytes, last=steps - 1)
    with streams.open_writer("sst", path, producer.series()) as writer:
        for frames in producer.iterations(1, hosting=Hosting.INLINE):
            writer.put(frames)


def older(path: str, megabytes: float, steps: int, settings: Sequence[str]) -> None:
    """Billow's writer, with an ADIOS2 that can talk to the one inside openPMD-api."""
    _require_older()
    command = [sys.executable, "-m", MODULE, "produce", *sys.argv[2:]]
    os.execve(sys.executable, command, older_environment())


def _require_older() -> None:
    if not OLDER.is_dir():
        sys.exit(f"openPMD-api has an older ADIOS2. {remedy(adios_version())}")


def read(path: str, megabytes: float, steps: int, settings: Sequence[str]) -> None:
    """Billow's reader."""
    from workflow.streams.sst.tuning import TUNABLES, reader_environment

    if "placed" in settings and TUNABLES not in os.environ:
        os.execve(
            sys.executable,
            [sys.executable, "-m", MODULE, *sys.argv[1:]],
            reader_environment(os.environ),
        )
    reader, ends = streams.open_reader("sst", path, name="read"), []
    while reader.state() not in (StreamState.ENDED, StreamState.PRODUCER_LOST):
        arrival = reader.poll()
        if arrival is None:
            time.sleep(1e-4)
            continue
        arrival.read(arrival.boxes, LEARNT)
        arrival.release()
        ends.append(time.perf_counter())
    reader.close()
    report(ends, steps)


def load(path: str, megabytes: float, steps: int, settings: Sequence[str]) -> None:
    """A loader on openPMD-api."""
    import openpmd_api as io

    _require_older()
    _wait_for(path)
    series = io.Series(f"{path}.sst", io.Access.read_linear)
    rng, buffer, ends = np.random.default_rng(1), deque[Array](maxlen=10), []
    for iteration in series.read_iterations():
        electrons = iteration.particles["e"]
        momentum, before = (
            [electrons[record][axis].load_chunk() for axis in "xyz"]
            for record in ("momentum", "momentumPrev1")
        )
        weighting = electrons["weighting"][io.Record_Component.SCALAR].load_chunk()
        iteration.close()  # the data are there
        buffer.append(_sample(momentum, before, weighting, rng))
        ends.append(time.perf_counter())
    series.close()
    report(ends, steps)


def _sample(
    momentum: Sequence[Array], before: Sequence[Array], weighting: Array, rng: np.random.Generator
) -> Array:
    """Momentum and its change of some particles, (n, 6)."""
    chosen = rng.choice(len(weighting), PARTICLES, replace=False, shuffle=False)
    p, q = (np.stack([a[chosen] for a in part], axis=1) for part in (momentum, before))
    found: Array = np.concatenate([p, p - q], axis=1) / weighting[chosen, None]
    return found


def report(ends: Sequence[float], steps: int) -> None:
    """Print the seconds of a step, from the moments at which each had come."""
    if len(ends) != steps:
        raise RuntimeError(f"{len(ends)} of {steps} steps arrived")
    warm = steps // 4
    print((ends[-1] - ends[warm]) / (steps - 1 - warm))


def _wait_for(path: str) -> None:
    """For the writer's contact file."""
    while not Path(f"{path}.sst").exists():
        time.sleep(0.01)


def _tuned(settings: Sequence[str]) -> Any:
    """Billow's two settings of a process; see workflow/streams/sst/tuning.py."""
    from workflow.streams.sst.tuning import NoDelaySockets, keep_freed_memory

    if "kept" in settings:
        keep_freed_memory()
    return NoDelaySockets() if "prompt" in settings else None


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="benchmarks.streaming.stream_baselines", description=__doc__
    )
    ways = {way.__name__: way for way in (put, get, produce, older, read, load)}
    parser.add_argument("way", choices=ways)
    parser.add_argument("path")
    parser.add_argument("megabytes", type=float)
    parser.add_argument("steps", type=int)
    parser.add_argument("settings", nargs="*", choices=[*SETTINGS, []])
    options = parser.parse_args()
    ways[options.way](options.path, options.megabytes, options.steps, options.settings)


if __name__ == "__main__":
    main()

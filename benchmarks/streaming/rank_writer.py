"""A stand-in for an MPI solver: one process writes a block for each rank, with plain ADIOS2.

As a program it prints its seconds. With the engine `read`, it is the bare reader of such a stream,
and prints the Unix time of each output. The kinds of output are:

    slow        a field of 16 kB, every half second
    fields      three fields of 128^3 cells
    particles   2^23 momenta and weights, with a patch table, as PIConGPU writes them; each
                rank's number of particles changes with every output
"""

from __future__ import annotations

import itertools
import json
import sys
import time
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from workflow.data.types import Array
from workflow.streams.adios.engine import bindings
from workflow.system.processes import PYTHON

STREAM, FILE = "live", "sample.bp"
SIDE, PARTICLES = 128, 2**23
MIGRATING = 100  # the most particles by which a border between two ranks moves
SLOW_PERIOD_S = 0.5
SPECIES = "/data/particles/e/"
WEIGHTS = f"{SPECIES}weighting"
ARRAYS = {
    "fields": ["u", "v", "w"],
    "particles": [*(f"{SPECIES}momentum/{axis}" for axis in "xyz"), WEIGHTS],
}
SST = {"DataTransport": "WAN", "NetworkInterface": "lo", "OpenTimeoutSecs": "300"}


class Block(NamedTuple):
    name: str
    shape: Sequence[int]
    start: Sequence[int]
    values: Array


def command(kind: str, ranks: int, outputs: int, engine: str) -> list[str]:
    """Return the command of this program. The ranks must be a cube, or divide 128 if `slow`."""
    return [*PYTHON, "-m", __name__, kind, str(ranks), str(outputs), engine]


def _blocks(kind: str, ranks: int, step: int) -> Iterator[Block]:
    rng = np.random.default_rng(0 if kind == "slow" else step)
    if kind == "slow":
        for row in range(0, SIDE, SIDE // ranks):
            values = rng.random((SIDE // ranks, 32), np.float32)
            values[0, 0] += 0.01 * step
            yield Block("u", (SIDE, 32), (row, 0), values)
        return
    cells = SIDE // round(ranks ** (1 / 3))
    corners = [*itertools.product(range(0, SIDE, cells), repeat=3)]
    if kind == "fields":
        for name in ARRAYS[kind]:
            values = rng.standard_normal((cells,) * 3, np.float32)
            yield from (Block(name, (SIDE,) * 3, corner, values) for corner in corners)
        return
    yield Block("/data/snapshot", [1], [0], np.array([step], np.uint64))
    borders = np.linspace(0, PARTICLES, ranks + 1, dtype=int)
    borders[1:-1] += rng.integers(MIGRATING, size=ranks - 1)
    starts, counts = borders[:-1].tolist(), np.diff(borders).tolist()
    most = max(counts)
    for name in ARRAYS[kind]:
        values = np.ones(most, "f4") if name == WEIGHTS else rng.standard_normal(most, np.float32)
        for start, count in zip(starts, counts, strict=True):
            yield Block(name, [PARTICLES], [start], values[:count])
    table: dict[str, Sequence[int]] = {"numParticles": counts, "numParticlesOffset": starts}
    for axis, offsets in zip("zyx", zip(*corners, strict=True), strict=True):
        table |= {f"offset/{axis}": offsets, f"extent/{axis}": [cells] * ranks}
    for column, entries in table.items():
        name = f"{SPECIES}particlePatches/{column}"
        for rank, entry in enumerate(entries):
            yield Block(name, [ranks], [rank], np.array([entry], np.uint64))


def _openpmd_attributes() -> dict[str, Any]:
    attributes: dict[str, Any] = {
        "/openPMD": "1.1.0",
        "/basePath": "/data",
        "/iterationEncoding": "variableBased",
        "/particlesPath": "particles/",
        "/picongpuIOVersionMajor": np.array([3], np.int32),
        f"{SPECIES}mass/value": np.array([1 / 3e8]),
        f"{SPECIES}mass/shape": np.array([PARTICLES], np.uint64),
    }
    for name in [*ARRAYS["particles"], f"{SPECIES}mass"]:
        attributes[f"{name}/unitSI"] = np.ones(1)
    for record, powers in {"momentum": [1, 1, -1], "mass": [0, 1, 0], "weighting": [0] * 3}.items():
        attributes[f"{SPECIES}{record}/unitDimension"] = np.array(powers + [0] * 4, float)
        attributes[f"{SPECIES}{record}/macroWeighted"] = np.array([record != "mass"], np.uint32)
        attributes[f"{SPECIES}{record}/weightingPower"] = np.ones(1)
    return attributes


def _write(io: Any, kind: str, ranks: int, outputs: int, engine: str) -> float:
    io.SetEngine(engine)
    io.SetParameters(SST | {"QueueLimit": "2"} if engine == "SST" else {})
    steps = [[*_blocks(kind, ranks, step)] for step in range(outputs)]  # before the timed part
    if kind == "particles":
        for name, value in _openpmd_attributes().items():
            io.DefineAttribute(name, value)
    variables = {}
    for name, shape, start, values in {block.name: block for block in steps[0]}.values():
        variables[name] = io.DefineVariable(name, values, shape, start, values.shape)
    output = io.Open(STREAM if engine == "SST" else FILE, bindings.Mode.Write)
    began = time.monotonic()
    for blocks in steps:
        time.sleep(SLOW_PERIOD_S if kind == "slow" else 0)
        output.BeginStep()
        for name, _, start, values in blocks:
            variables[name].SetSelection((start, values.shape))
            output.Put(variables[name], values, bindings.Mode.Sync)
        output.EndStep()
    output.Close()
    return time.monotonic() - began


def _read(io: Any, kind: str) -> list[float]:
    """Fetch each whole array into the same memory, and ignore the patch table."""
    io.SetEngine("SST")
    io.SetParameters(SST | {"SpeculativePreloadMode": "OFF"})
    shape = [PARTICLES] if kind == "particles" else [SIDE] * 3
    arrays = {name: np.empty(shape, np.float32) for name in ARRAYS[kind]}
    stream = io.Open(STREAM, bindings.Mode.Read)
    times = []
    while stream.BeginStep() == bindings.StepStatus.OK:
        for name, array in arrays.items():
            variable = io.InquireVariable(name)
            variable.SetSelection(([0] * len(shape), shape))
            stream.Get(variable, array, bindings.Mode.Sync)
        stream.EndStep()
        times.append(time.time())
    stream.Close()
    return times


def main(kind: str, ranks: str, outputs: str, engine: str) -> None:
    adios = bindings.ADIOS()
    io = adios.DeclareIO("ranks")
    if engine == "read":
        print(json.dumps(_read(io, kind)))
    else:
        print(_write(io, kind, int(ranks), int(outputs), engine))


if __name__ == "__main__":
    main(*sys.argv[1:])

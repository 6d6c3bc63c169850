"""A stand-in for an MPI solver: four moving fields on a cube, written in the slabs of 8 ranks.

python -m benchmarks.streaming.block_writer PATH CELLS OUTPUTS
"""

from __future__ import annotations

import sys

import adios2
import numpy as np

RANKS, FIELDS = 8, ("rho", "ux", "uy", "uz")
SETTINGS = {"DataTransport": "WAN", "QueueLimit": "1", "NetworkInterface": "lo"}


def write(path: str, cells: int, outputs: int) -> None:
    io = adios2.Adios().declare_io("output")
    if path.endswith(".sst"):
        io.set_engine("SST")
        io.set_parameters(SETTINGS)
    rows = cells // RANKS
    with adios2.Stream(io, path.removesuffix(".sst"), "w") as stream:
        for output in range(outputs):
            phase = (2 * np.pi * (np.arange(cells) - output) / 32).astype(np.float32)
            stream.begin_step()
            for i, name in enumerate(FIELDS):
                z, y, x = (np.sin(phase + i + axis) for axis in range(3))
                for first in range(0, cells, rows):
                    block = z[first : first + rows, None, None] + y[:, None] * x
                    stream.write(name, block, [cells] * 3, [first, 0, 0], [*block.shape])
            stream.end_step()


if __name__ == "__main__":
    write(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))

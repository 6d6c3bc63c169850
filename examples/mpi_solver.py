"""A solver with mpi4py that writes its outputs, or lets a model take its steps on every rank.

    mpirun -n 4 python mpi_solver.py write sample.bp5 12
    mpirun -n 4 python mpi_solver.py predict run 10

A temperature drifts and diffuses on a periodic grid, of which each rank owns some rows.
"""

import sys

import numpy as np
from mpi4py import MPI

GRID = 288, 256
SETTINGS = {"DataTransport": "WAN", "QueueLimit": "2", "NetworkInterface": "lo"}
comm = MPI.COMM_WORLD
rows = slice(GRID[0] * comm.rank // comm.size, GRID[0] * (comm.rank + 1) // comm.size)


def initial_state(seed: int) -> np.ndarray:
    rng = np.random.default_rng(seed)
    y, x = np.ogrid[rows, : GRID[1]]
    waves = (m * y / GRID[0] + n * x / GRID[1] for m, n in rng.integers(-12, 13, (20, 2)))
    return sum(np.sin(2 * np.pi * (wave + rng.random())) for wave in waves).astype(np.float32)


def with_halo(own: np.ndarray, cells: int) -> np.ndarray:
    """Add so many rows of both neighbours."""
    below, above = (comm.rank - 1) % comm.size, (comm.rank + 1) % comm.size
    first = comm.sendrecv(own[-cells:], dest=above, source=below)
    last = comm.sendrecv(own[:cells], dest=below, source=above)
    return np.concatenate([first, own, last])


def solver_step(own: np.ndarray) -> np.ndarray:
    padded = with_halo(own, 1)
    return 0.3 * own + 0.4 * padded[:-2] + 0.1 * padded[2:] + 0.2 * np.roll(own, 1, axis=1)


def write(path: str, outputs: int) -> None:
    """Each rank writes its own rows into one global array."""
    import adios2

    io = adios2.Adios(comm).declare_io("output")
    if path.endswith(".sst"):
        io.set_engine("SST")
        io.set_parameters(SETTINGS)
    own = initial_state(seed=1)
    with adios2.Stream(io, path.removesuffix(".sst"), "w", comm) as stream:
        for _ in range(outputs):
            stream.begin_step()
            stream.write("T", own, [*GRID], [rows.start, 0], [*own.shape])
            stream.end_step()
            own = solver_step(own)


def predict(model: str, steps: int) -> None:
    """Each rank advances its own rows with the model, and saves them."""
    import billow

    part = billow.load_model(model).part(GRID, [rows, slice(None)])
    (halo, _), _ = part.halo
    own = truth = initial_state(seed=2)
    for _ in range(steps):
        own = part(with_halo(own, halo)[None, None], all_reduce=comm.allreduce)[0, 0]
        truth = solver_step(truth)
    np.savez(f"rank-{comm.rank}.npz", start=initial_state(seed=2), model=own, solver=truth)


if __name__ == "__main__":
    command, path, count = sys.argv[1:]
    {"write": write, "predict": predict}[command](path, int(count))

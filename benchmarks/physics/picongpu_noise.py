"""Onset of the instability from PIConGPU's thermal noise and from rearrangements of it.

    python -m benchmarks.physics.picongpu_noise [--draws 8]

Our solver starts from the thermal electron momenta of a PIConGPU run (32 x 64 cells, 25 per cell on
a lattice; see tests/data/README.md) in four variants: unchanged, shifted periodically by a random
number of cells, permuted among the electrons, and redrawn from a normal distribution of the same
spread. Prints the step at which the B_z energy reaches 1e-11 J, about midway through the growth.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import numpy as np

from producers import units
from producers.khi import KelvinHelmholtz
from producers.solver import pic
from workflow.data.types import Array

DATA = Path(__file__).parents[2] / "tests" / "data" / "picongpu_khi2d_32x64.npz"
CONFIG = KelvinHelmholtz(grid=(32, 64), last_step=0, period=1, temperature_ev=0.0)
SPREAD = 9.89e-4  # of a component of u; the momenta are stored in 24ths of it
LEVEL_J, LAST, PERIOD = 1e-11, 1200, 10


def main() -> None:
    """Run all kinds of noise."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--draws", type=int, default=8)
    draws = range(parser.parse_args().draws)
    own = np.load(DATA)["thermal"] * (SPREAD / 24.0)  # (2, rows, columns, per cell)
    rng = np.random.default_rng(1)
    rows, columns, per_cell = own.shape[1:]

    def shifted() -> Array:
        return np.roll(own, (rng.integers(rows), rng.integers(columns)), (1, 2))

    def dealt() -> Array:
        return rng.permutation(own.reshape(2, -1), axis=1).reshape(own.shape)

    print("| noise | step |\n|---|---|")
    print(f"| PIConGPU's | {arrival(own):.0f} |")
    for name, draw in (
        ("PIConGPU's, shifted around the box", shifted),
        ("PIConGPU's, permuted among electrons", dealt),
        ("new", lambda: rng.normal(0.0, SPREAD, (3, rows, columns, per_cell))),
    ):
        steps = sorted(round(arrival(draw())) for _ in draws)
        print(f"| {name} | {', '.join(map(str, steps))} |", flush=True)


def arrival(thermal: Array) -> float:
    """The step at which B_z has LEVEL_J; thermal (2 or 3, rows, columns, per cell): of u."""
    slabs = pic.allocate(
        CONFIG.plasma, particles=thermal[0].size, zeros=pic.private_zeros
    )  # one slab
    for row in slabs[0].rows:
        cells, inside, electrons, ions = CONFIG.particles(0, row)
        electrons[: len(thermal)] += thermal[:, row].reshape(len(thermal), -1)
        pic.place(slabs[0], 0, cells, inside, electrons)
        pic.place(slabs[0], 1, cells, inside, ions)
    steps, energies = np.arange(PERIOD, LAST + 1, PERIOD), []
    for step in range(1, LAST + 1):
        pic.step(slabs)
        if step % PERIOD == 0:
            bz = slabs[0].inside(slabs[0].fields[5]).astype(np.float64) * CONFIG.system.bfield
            energies.append(0.5 * units.EPS0 * units.C**2 * np.sum(bz**2) * CONFIG.cell_m**3)
    return float(np.interp(np.log(LEVEL_J), np.log(energies), steps))


if __name__ == "__main__":
    main()

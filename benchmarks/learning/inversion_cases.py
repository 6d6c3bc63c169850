"""Data sets for `billow bench inversion`: pairs of electrons and their radiation.

    python -m benchmarks.learning.inversion_cases FOLDER --case boxes --seeds 1 2 3

This writes one file of simulated data per seed; the benchmark generates missing files itself. Each
case reproduces the diagnostics of a PIConGPU run:

    boxes    The published boxes: one step of radiation into +x at 512 frequencies, from 48 x 32 x
             12 cells with 9 electrons per cell. We simulate 48 x 256 x 12 cells and train on the
             bulk.
    thermal  The same boxes next to the shear planes, grown from thermal noise, around the published
             step 950; 96 x 128 x 12 cells. Both cases are centred in the published 192 x 256 grid
             and use its window (see benchmarks/physics/khi_spectra.py).
    pairs    The recorded pairs: 20 steps of radiation in 4 directions at 64 frequencies, from 24 x
             24 x 12 cells with 25 electrons per cell. We simulate the same 48 x 96 x 12 cells.

The producer splits its grid only along y. These boxes are also split along x, each with its own far
field (benchmarks/physics/radiation_case.py). The solver, initial conditions and radiation code are
the producer's.
"""

from __future__ import annotations

import argparse
import dataclasses
import functools
import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from benchmarks.physics import radiation_case, radiation_pairs
from benchmarks.physics.khi_spectra import COLUMN, PUBLISHED
from benchmarks.physics.radiation_pairs import OMEGA_PE
from producers import simulation
from producers.khi import KelvinHelmholtz
from producers.radiation import Radiation, Window
from producers.settings import Start
from producers.shear import Perturbation
from producers.solver import pic
from workflow.data.types import Array, Box, Sample
from workflow.errors import ConfigError

FLOOR = 1e-9  # of |A|^2, as in the published spectra
DEPTH = 12  # cells along z, of all PIConGPU's runs here
IN_PHASE = 10.0  # [omega_pe]
CUTOFFS = range(395, 440)  # 36 to 69 omega_pe, around the Nyquist cutoffs of both flows
ROUGHNESS = "roughness"
SMOOTH = 0.02  # a second difference of ln intensity below which it does not matter


def roughness(spectrum: Array) -> Array:
    """Return the log curvature (n - 2,) of a log spectrum (n,), which peaks at a flow's cutoff."""
    return np.asarray(np.log(np.abs(np.diff(spectrum, 2)) + SMOOTH))


@dataclass(frozen=True, kw_only=True)
class Case:
    """How a run of ours is observed as somebody else's was."""

    name: str
    grid: tuple[int, int, int]
    boxes: tuple[int, int]  # along x, y
    dumps: range
    every: int  # steps of light in a dump
    per_cell: int
    start: Start
    window: Window
    spectra: Mapping[str, tuple[float, float, float]]  # array -> direction
    frequencies: int
    length: tuple[int, int, int]  # cells of what the window lies over
    column: int = 0  # where in it ours begins
    shifts: tuple[int, ...] = (0,)  # along x, of the places from which a run is seen [cells]
    wave: float = (
        0.0  # u_y of a wave at the start, with its own place at each shear plane; 0: noise
    )
    rows: tuple[int, ...] | None = None  # in which rows of the whole run ours lie
    mirrored: bool = False  # every second column of boxes is seen in a mirror; radiating.ours
    electrons: int = 2048  # drawn of a box
    learnt: tuple[int, ...] | None = None  # rows of boxes that are learnt from; None: all
    cutoffs: range | None = None  # the frequencies whose `roughness` is a further array

    def config(self, threads: int) -> KelvinHelmholtz:
        radiation = Radiation(
            directions=tuple(self.spectra.values()),
            frequencies=self.frequencies,
            window=self.window,
        )
        return KelvinHelmholtz(
            grid=self.grid,
            last_step=self.dumps[-1],
            period=1,
            threads=threads,
            particles_per_cell=self.per_cell,
            start=self.start,
            radiation=radiation,
            perturbation=Perturbation(mode=1, amplitude=self.wave) if self.wave else None,
        )

    def simulate(self, seed: int, threads: int = 1) -> dict[str, Array]:
        """particles (dumps, boxes, electrons, 6), power (dumps, boxes, directions, frequencies)."""
        config = self.config(threads)
        assert config.radiation is not None
        run = radiation_case.ours(
            config,
            functools.partial(fill, config, seed),
            name=str(seed),
            shifts=self.shifts,
            rows=self.rows,
            mirrored=self.mirrored,
            omega=config.radiation.omega(OMEGA_PE),
            dumps=self.dumps,
            every=self.every,
            boxes=self.boxes,
            length=self.length,
            column=self.column,
            clouds=self.electrons,
        )
        assert run.clouds is not None
        return {
            "particles": run.clouds.astype(np.float32),
            "power": run.intensity,
            "steps": np.array(self.dumps),
        }

    @property
    def deeper(self) -> Array:
        """How much brighter (frequencies,) boxes of DEPTH cells are than those of this run: long
        waves are in phase along z, short ones are not."""
        more, waves = DEPTH / self.grid[2], Radiation(frequencies=self.frequencies).omega(1.0)
        return np.where(waves < IN_PHASE, more**2, more)

    def samples(self, folder: Path, seed: int) -> Iterator[Sample]:
        """Of one run of ours, in its order; computed and kept in the folder if not there yet."""
        file = folder / f"{self.name}-{seed:03d}.npz"
        if not file.exists():
            folder.mkdir(parents=True, exist_ok=True)
            torn = file.with_suffix(".torn.npz")
            np.savez(torn, **self.simulate(seed))  # type: ignore[arg-type]
            torn.rename(file)
        data = np.load(file)
        size = tuple(n // b for n, b in zip(self.grid, (*self.boxes, 1), strict=True))
        power, particles = data["power"], data["particles"]
        for i, step in enumerate(data["steps"]):
            for n in range(power.shape[1]):
                row, column = divmod(n % math.prod(self.boxes), self.boxes[0])
                cloud = particles[i, n]
                if self.mirrored and column % 2:
                    row, column = (row + self.boxes[1] // 2) % self.boxes[1], column - 1
                    cloud = cloud * np.array([-1, 1, 1, -1, 1, 1], np.float32)
                row = self.rows[row] if self.rows else row
                if self.learnt is not None and row not in self.learnt:
                    continue
                offset = (self.column + column * size[0], row * size[1], 0)
                yield self.sample(
                    f"{self.name}-{seed}",
                    int(step),
                    Box(index=n, offset=offset, extent=size),
                    cloud,
                    np.log(power[i, n] * self.deeper + FLOOR),
                )

    def sample(self, stream: str, step: int, box: Box, particles: Array, spectra: Array) -> Sample:
        """Of one box; spectra (directions, frequencies)."""
        named = dict(zip(self.spectra, spectra.astype(np.float32), strict=True))
        if self.cutoffs is not None:
            named[ROUGHNESS] = roughness(named["spectrum"][self.cutoffs])
        return Sample(
            stream=stream,
            iteration=step,
            time_s=step * 1.79e-16,
            box=box,
            arrays={"particles": particles, **named},
        )


def fill(config: KelvinHelmholtz, seed: int, slab: pic.Slab) -> None:
    """Put a slab's particles into it; the waves at its two shear planes are moved along x."""
    columns, height = config.grid[:2]
    rng, waves = np.random.default_rng(seed), config.perturbation is not None
    apart = rng.integers(columns, size=2) if waves else (0, 0)
    for row in slab.rows:
        at, inside, electrons, ions = config.particles(seed, row)
        at[0] = (at[0] + apart[int(2 * row >= height)]) % columns
        pic.place(slab, simulation.ELECTRON, at, inside, electrons)
        pic.place(slab, simulation.ION, at, inside, ions)


BOXES = Case(
    name="boxes",
    grid=(48, 256, 12),
    boxes=(1, 8),
    shifts=tuple(range(0, 48, 6)),
    wave=3e-3,
    dumps=range(190, 331, 7),
    every=1,
    per_cell=9,
    start=Start.RANDOM,
    window=Window.TRIPLETT,
    spectra={"spectrum": (1.0, 0.0, 0.0)},
    frequencies=512,
    length=PUBLISHED,
    column=COLUMN,
    learnt=(0, 3, 4, 7),  # bulk; its vortices are younger than the published ones
    cutoffs=CUTOFFS,
)
PAIRS = Case(
    name="pairs",
    grid=radiation_pairs.GRID,
    boxes=radiation_pairs.BOXES,
    shifts=tuple(range(0, 24, 6)),
    wave=3e-3,
    dumps=range(140, 341, radiation_pairs.EVERY),
    every=radiation_pairs.EVERY,
    per_cell=25,
    start=Start.LATTICE,
    window=Window.TRIANGLE,
    spectra={
        f"light_{angle}": (float(np.cos(np.radians(angle))), float(np.sin(np.radians(angle))), 0.0)
        for angle in (0, 30, 60, 90)
    },
    frequencies=64,
    length=radiation_pairs.GRID,
)
THERMAL = dataclasses.replace(  # from noise, as the published run; only what is at a shear plane
    BOXES,
    name="thermal",
    wave=0.0,
    grid=(96, 128, 12),
    boxes=(2, 4),
    rows=(1, 2, 5, 6),
    learnt=None,
    mirrored=True,
    shifts=tuple(range(0, 96, 16)),
    dumps=range(850, 1001, 6),
    electrons=1024,
)
FROM_NOISE = dataclasses.replace(
    PAIRS, name="noise", wave=0.0, shifts=(0,), dumps=range(660, 1081, radiation_pairs.EVERY)
)
CASES = {case.name: case for case in (BOXES, THERMAL, PAIRS, FROM_NOISE)}


# ---------------------------------------------------------------- PIConGPU's


@dataclass(frozen=True, kw_only=True)
class Published:
    """A published box, and what its authors' model made of it, if that is there."""

    sample: Sample
    clouds: Array | None  # (1, n, 6) a draw of theirs
    spectrum: Array | None  # (512,)


def shuffled(particles: Array) -> Array:
    """Return electrons in random order. They are stored by cell, so a slice would be biased."""
    return np.random.default_rng(0).permutation(particles)


def published(folder: Path) -> list[Published]:
    """The boxes of a folder: box_NN.npz with particles (n, 6) and spectrum (512,), step 950.

    NN is the rank of 4 x 8 x 1, z running fastest, and so tells the place.
    """
    found = []
    for file in sorted(folder.rglob("box_*.npz")):
        data = np.load(file)
        rank = int(re.findall(r"\d+", file.stem)[0])
        column, row = divmod(rank, 8)
        box = Box(index=rank, offset=(48 * column, 32 * row, 0), extent=(48, 32, 12))
        clouds, spectrum = (data.get(f"published_{n}") for n in ("particles_inn", "spectrum"))
        sample = BOXES.sample(
            "published", 950, box, shuffled(data["particles"]), data["spectrum"][None]
        )
        found.append(
            Published(
                sample=sample, clouds=None if clouds is None else clouds[None], spectrum=spectrum
            )
        )
    if not found:
        raise ConfigError(f"{folder} contains no box_NN.npz files.")
    return found


def recorded(file: Path) -> list[Sample]:
    """The recorded pairs, by time; without the first window, which is half as long."""
    data = np.load(file)
    power = np.square(np.abs(data["amplitude"].astype(np.complex128))).sum(axis=-1)
    found, particles = [], data["particles"]
    for i, step in enumerate(data["steps"]):
        for n, index in enumerate(data["box"]):
            box = Box(
                index=int(index),
                offset=tuple(int(v) for v in data["offset"][n]),
                extent=tuple(int(v) for v in data["extent"][n]),
            )
            if i or int(step) != 700:
                spectra = np.log(power[i, n] + FLOOR)
                found.append(
                    PAIRS.sample("recorded", int(step), box, shuffled(particles[i, n]), spectra)
                )
    return found


def main() -> None:
    """Simulate some seeds."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("--case", choices=CASES, required=True)
    parser.add_argument("--seeds", type=int, nargs="+", required=True)
    options = parser.parse_args()
    for seed in options.seeds:
        count = sum(1 for _ in CASES[options.case].samples(options.folder, seed))
        print(f"{options.case}, seed {seed}: {count} samples", flush=True)


if __name__ == "__main__":
    main()

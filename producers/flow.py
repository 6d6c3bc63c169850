"""A load generator: particles on the paths of an analytic vortex flow, as fast as memory goes.

This is not physics and not to be learnt from: no field acts on a particle and no particle on a
field. It is for benchmarks of streams and for large tests, and says so in its output. What it
writes has the layout, units and names of the Kelvin-Helmholtz producer, without meshes, and looks
like it: rows of vortices that grow from shear layers at the fastest rate of the instability,

    eps(t) = eps_end / (1 + (eps_end / eps_start - 1) exp(-Gamma t)),
    Gamma = omega_pe / (sqrt(8) gamma^1.5).

The grid is cut along y into `rows` of equal height, each with one row of Stuart vortices of its
own (`stuart.py`) that turns the other way round than its neighbours. A row is periodic in y, too:
psi and v_y are the same on both of its edges, so paths go on smoothly, and only v_x changes its
sign there, as at a vortex sheet. So no particle ever leaves its row, a rank owns whole rows, its
box is true, and no rank needs another one. For a seed the numbers do not depend on the ranks.

The course of a load generator's run: where its particles start, their steps, its outputs.
"""

from __future__ import annotations

import enum
import functools
import logging
import math
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Literal

import numpy as np

from producers import checks, shear, stuart, units
from producers.parallel import ranks
from producers.parallel.ranks import Outputs, Signal
from workflow.errors import ConfigError
from workflow.plugins import MAX_COUNT, MAX_REPEATS, MAX_SECONDS, MAX_SIZE, at_most
from workflow.types import Array, Box, Frame, Grid, Hosting, Series, Unit

SOFTWARE = "Billow load generator"
COMMENT = "Particles advected in an analytic vortex flow: a load for streams, not physics."
CHARGE = {"e": -1.0, "i": 1.0}

log = logging.getLogger(__name__)

STREAM = "flow"

Allocate = Callable[[tuple[int, ...], np.dtype[np.generic]], Array]  # zeros of a shape and type


class Motion(enum.Enum):
    """What happens between two outputs."""

    VORTEX = "vortex"
    FROZEN = "frozen"  # nothing: each output repeats the first, for the ceiling of a transport


@dataclass(frozen=True, kw_only=True)
class VortexFlow:
    """A load generator, not physics: particles advected in growing Stuart vortices, 2-D.

    Cold, no meshes, momentum z is 0. Outputs are the iterations first_step, first_step + period,
    ... up to and with last_step; about 32 bytes a particle, of which 24 are new each time.
    """

    last_step: int
    period: int = 1
    first_step: int = 0
    grid: tuple[int, int] = (192, 512)  # cells x, y
    rows: int = 2  # rows of vortices
    ranks: int = 1  # each owns whole rows; one box each
    waves: int = 5  # vortices in a row
    cell_m: float = 93.4635e-9
    dt_s: float = 1.79e-16
    density_m3: float = 1e25
    gamma: float = 1.021  # of the streams
    mass_ratio: float = 1836.152672
    particles_per_cell: int = 25  # of each species
    species: tuple[Literal["e", "i"], ...] = ("e",)
    eps_start: float = 0.01
    eps_end: float = 0.9  # towards 1: point vortices
    momentum_prev: bool = False  # write momentumPrev1: the momentum one step before
    motion: Motion = Motion.VORTEX
    pace_s: float = 0.0  # shortest wall time between two outputs; 0: as fast as it goes

    def __post_init__(self) -> None:
        at_most(self, MAX_COUNT, "first_step", "last_step", "period")
        at_most(self, MAX_SIZE, "grid", "particles_per_cell", "rows", "waves")
        at_most(self, MAX_REPEATS, "ranks")
        at_most(self, MAX_SECONDS, "pace_s")
        checks.particle_total(self)
        least = {"first_step": 0, "period": 1, "particles_per_cell": 1, "rows": 1, "waves": 1}
        checks.at_least(self, least)
        checks.window(self)
        checks.positive(self, "cell_m", "dt_s", "density_m3", "mass_ratio")
        checks.not_negative(self, "pace_s")
        if not 1 < self.gamma < math.inf:
            raise ConfigError(f"gamma: wanted more than 1, got {self.gamma}.")
        if not self.species or len(set(self.species)) < len(self.species):
            raise ConfigError(f"species: wanted e, i or both, got {list(self.species)}.")
        self._check_grid()
        self._check_flow()

    def _check_grid(self) -> None:
        nx, ny = self.grid
        if nx < 1 or ny < self.rows or ny % self.rows:
            raise ConfigError(
                f"grid: wanted 1 cell or more in x and a multiple of rows ({self.rows}) in y, got "
                f"{nx} x {ny}."
            )
        if not 1 <= self.ranks <= self.rows:
            raise ConfigError(
                f"ranks: wanted 1 to {self.rows}, got {self.ranks}. A rank owns whole rows of "
                "vortices: use fewer ranks or more rows."
            )

    def _check_flow(self) -> None:
        if not 0 < self.eps_end < 1.0 / self.gamma:
            raise ConfigError(
                f"eps_end: wanted more than 0 and less than 1/gamma ({1.0 / self.gamma:.4g}), got "
                f"{self.eps_end}. Above it the flow is faster than light somewhere."
            )
        if not 0 < self.eps_start <= self.eps_end:
            raise ConfigError(
                f"eps_start: wanted more than 0 and at most eps_end ({self.eps_end}), got "
                f"{self.eps_start}."
            )
        cells = shear.beta(self.gamma) / math.sqrt(1.0 - self.eps_end**2) * self.step
        if cells > 1.0:
            raise ConfigError(
                f"dt_s: wanted at most {self.dt_s / cells:.3g} s, so that nothing moves more than "
                f"one cell in a step, got {self.dt_s:g}."
            )

    # ------------------------------------------------------------ the Producer's seam

    def offers(self) -> tuple[str, ...]:
        """Names of the records in every iteration."""
        return units.particle_records(self.species, momentum_prev=self.momentum_prev)

    def series(self) -> Series:
        """What holds for all iterations: the units and names of PIConGPU, but not its software."""
        system, constants = self.system, dict[str, float]()
        attributes = {"comment": COMMENT, **system.attributes(), **units.boundaries(2)}
        for name in self.species:
            constants |= system.constants(name, charge=CHARGE[name], mass=self.mass(name))
            attributes |= {
                f"particles/{name}/currentDeposition": "none",
                f"particles/{name}/particleInterpolation": "other",
                f"particles/{name}/particlePush": "other",
                f"particles/{name}/particleShape": np.float64(0.0),
                f"particles/{name}/particleSmoothing": "none",
            }
        return Series(
            grid=Grid(shape=self.grid, spacing_m=(self.cell_m, self.cell_m)),
            dt_s=self.dt_s,
            software=SOFTWARE,
            software_version=units.software_version(),
            units=self._units(),
            constants=constants,
            attributes=attributes,
        )

    def boxes(self) -> int:
        """One box per rank."""
        return self.ranks

    def iteration_bytes(self) -> int:
        """The most that an iteration takes in memory."""
        return units.iteration_bytes(self.series(), particles=self.per_row * self.rows)

    def iterations(self, seed: int, *, hosting: Hosting) -> FlowSimulation:
        """The outputs of one run; nothing is computed and no process is there before the first."""
        return FlowSimulation(self, seed, hosting)

    # ------------------------------------------------------------ derived

    @property
    def system(self) -> units.UnitSystem:
        """PIConGPU's units for this run."""
        weighting = self.density_m3 * self.cell_m**3 / self.particles_per_cell
        return units.UnitSystem(cell_m=self.cell_m, dt_s=self.dt_s, weighting=weighting)

    @property
    def step(self) -> float:
        """c dt [cells]."""
        return units.C * self.dt_s / self.cell_m

    @property
    def moves(self) -> bool:
        """Whether one output differs from the next."""
        return self.motion is Motion.VORTEX

    @property
    def outputs(self) -> range:
        """The iterations that are written."""
        return range(self.first_step, self.last_step + 1, self.period)

    def eps(self, step: Array) -> Array:
        """The vortices' strength at a time in steps."""
        rate = units.plasma_frequency(self.density_m3) * self.dt_s / (8.0**0.5 * self.gamma**1.5)
        behind = (self.eps_end / self.eps_start - 1.0) * np.exp(-rate * step)
        return np.asarray(self.eps_end / (1.0 + behind))

    def rows_of(self, rank: int) -> range:
        """The rows of vortices that a rank owns."""
        return range(rank * self.rows // self.ranks, (rank + 1) * self.rows // self.ranks)

    @property
    def height(self) -> int:
        """Cells in y of one row of vortices."""
        return self.grid[1] // self.rows

    @property
    def per_row(self) -> int:
        """Particles of a species in one row of vortices, for ever."""
        return self.grid[0] * self.height * self.particles_per_cell

    def mass(self, species: str) -> float:
        """Of a real particle [m_e]."""
        return 1.0 if species == "e" else self.mass_ratio

    def _units(self) -> dict[str, Unit]:
        found: dict[str, Unit] = {}
        for name in self.species:
            found |= self.system.of_species(name)
        if not self.momentum_prev:
            found = {path: unit for path, unit in found.items() if "momentumPrev1" not in path}
        return found


# ---------------------------------------------------------------- what a rank does


@dataclass(frozen=True, kw_only=True)
class FlowSlot:
    """One rank's output of one iteration, and where the next one starts from; in shared memory."""

    cells: tuple[Array, ...]  # per species (2, n) int32
    state: tuple[Array, ...]  # per species (4 or 6, n) float32: x, y, p(, p before) in x and y

    @classmethod
    def of(cls, config: VortexFlow, rank: int, zeros: Allocate) -> FlowSlot:
        """Room for the output of a rank."""
        n = len(config.rows_of(rank)) * config.per_row
        quantities = 6 if config.momentum_prev else 4
        single, small = np.dtype(np.float32), np.dtype(np.int32)
        return cls(
            cells=tuple(zeros((2, n), small) for _ in config.species),
            state=tuple(zeros((quantities, n), single) for _ in config.species),
        )


def scatter(config: VortexFlow, seed: int, rank: int, slot: FlowSlot) -> None:
    """Put the particles of a rank at random places; each row has a generator of its own."""
    for index in range(len(config.species)):
        for part, row in _parts(config, rank):
            rng = np.random.default_rng(np.random.SeedSequence(seed, spawn_key=(index, row)))
            columns = np.repeat(np.arange(config.grid[0]), config.particles_per_cell)
            lines = np.arange(row * config.height, (row + 1) * config.height)
            slot.cells[index][0, part] = np.tile(columns, config.height)
            slot.cells[index][1, part] = np.repeat(lines, len(columns))
            slot.state[index][:2, part] = rng.random((2, config.per_row), dtype=np.float32)


def _parts(config: VortexFlow, rank: int) -> Iterator[tuple[slice, int]]:
    """(where its particles are in the rank's arrays, row) of each of a rank's rows."""
    for place, row in enumerate(config.rows_of(rank)):
        yield slice(place * config.per_row, (place + 1) * config.per_row), row


def advance(
    config: VortexFlow, rank: int, old: FlowSlot, new: FlowSlot, *, times: range, step: float
) -> None:
    """Particles from `old` to `new`, one step from each of `times`; `step`: c dt [cells] or 0."""
    single = np.float32
    wave = config.waves / config.grid[0]  # [1/cell]
    heights = single(2.0 * math.pi * wave / math.log(2.0))
    before = np.array(times, dtype=float)
    eps = np.stack([config.eps(before + 0.5), config.eps(before + 1.0)], axis=1)
    for index, name in enumerate(config.species):
        for part, row in _parts(config, rank):
            speed = shear.beta(config.gamma) * (1 if row % 2 == 0 else -1)
            stuart.advance(
                part.start,
                part.stop,
                old.cells[index],
                old.state[index],
                new.cells[index],
                new.state[index],
                (single(config.grid[0]), single(row * config.height), single(config.height)),
                (single(wave), heights, single(speed)),
                eps.astype(single),
                single(step),
                single(config.mass(name)),
            )


def initialise_slot(config: VortexFlow, seed: int, rank: int, slots: tuple[FlowSlot, ...]) -> None:
    """Bring a rank's first output into its first slot, by way of the other."""
    far = config.first_step > 0
    before, start = (slots[0], slots[1]) if far else (slots[1], slots[0])
    scatter(config, seed, rank, before)
    advance(config, rank, before, start, times=range(-1, 0), step=0.0)  # momenta at step 0
    if config.momentum_prev:
        for state in start.state:
            state[4:] = state[2:4]
    if far:
        advance(config, rank, start, slots[0], times=range(config.first_step), step=config.step)


def rank_program(
    config: VortexFlow, seed: int, slots: tuple[tuple[FlowSlot, ...], ...], rank: int
) -> Iterator[Signal]:
    """What one rank does. It never meets the others."""
    own = slots[rank]
    for index, iteration in enumerate(config.outputs):
        yield Signal.CLAIM
        old, new = own[(index - 1) % ranks.SLOTS], own[index % ranks.SLOTS]
        if index == 0:
            initialise_slot(config, seed, rank, own)
        elif config.moves:
            times = range(iteration - config.period, iteration)
            advance(config, rank, old, new, times=times, step=config.step)
        elif index < ranks.SLOTS:
            for source, target in zip(old.cells + old.state, new.cells + new.state, strict=True):
                target[...] = source
        yield Signal.SHOW


def warm_up() -> None:
    """Compile the kernel, or load it from numba's cache."""
    began = time.monotonic()
    one = np.float32(1)
    cells, state = np.zeros((2, 1), np.int32), np.zeros((4, 1), np.float32)
    eps = np.full((1, 2), 0.5, np.float32)
    stuart.advance(
        0, 1, cells, state, cells.copy(), state.copy(), (one,) * 3, (one / 2,) * 3, eps, one, one
    )
    log.info("the kernel of the load generator is ready (%.1f s)", time.monotonic() - began)


# ---------------------------------------------------------------- the run


class FlowSimulation(Outputs):
    """The outputs of one run."""

    def __init__(self, config: VortexFlow, seed: int, hosting: Hosting) -> None:
        super().__init__(count=config.ranks, outputs=config.outputs, pace_s=config.pace_s)
        self._config, self._seed, self._hosting = config, seed, hosting
        self._units = config.series().units
        self._slots: tuple[tuple[FlowSlot, ...], ...] = ()

    def _start(self) -> ranks.Ranks:
        config = self._config
        warm_up()  # before ranks fork: none of them compiles
        zeros = np.zeros if self._hosting is Hosting.INLINE else ranks.shared_zeros
        self._slots = tuple(
            tuple(FlowSlot.of(config, rank, zeros) for _ in range(ranks.SLOTS))
            for rank in range(config.ranks)
        )
        room = max(slots[0].cells[0].shape[1] for slots in self._slots)
        self._weighting = np.full(room, config.system.weighting, np.float32)
        self._nothing = np.full(room, 0.0, np.float32)  # touched: real memory as all the rest
        return ranks.start(
            functools.partial(rank_program, config, self._seed, self._slots),
            config.ranks,
            hosting=self._hosting,
            name="VortexFlow",
        )

    def _frame(self, rank: int, iteration: int, slot: int) -> Frame:
        config, rows = self._config, self._config.rows_of(rank)
        arrays: dict[str, Array] = {}
        for index, name in enumerate(config.species):
            arrays |= self._particle_arrays(name, self._slots[rank][slot], index)
        return Frame(
            stream=STREAM,
            iteration=iteration,
            time_s=iteration * config.dt_s,
            dt_s=config.dt_s,
            box=Box(
                index=rank,
                offset=(0, rows.start * config.height),
                extent=(config.grid[0], len(rows) * config.height),
            ),
            arrays=arrays,
            units=self._units,
        )

    def _particle_arrays(self, name: str, slot: FlowSlot, index: int) -> dict[str, Array]:
        cells, state = slot.cells[index], slot.state[index]
        n = cells.shape[1]
        paths = ["position", "momentum"] + ["momentumPrev1"] * self._config.momentum_prev
        arrays = {
            f"{name}/{path}/{axis}": state[2 * i + j]
            for i, path in enumerate(paths)
            for j, axis in enumerate("xy")
        }
        arrays |= {f"{name}/{path}/z": self._nothing[:n] for path in paths[1:]}
        arrays |= {f"{name}/positionOffset/{axis}": cells[j] for j, axis in enumerate("xy")}
        return arrays | {f"{name}/weighting": self._weighting[:n]}

"""A load generator that advects particles in an analytic vortex flow at memory speed.

It is meant for stream benchmarks and large tests, not for training: particles and fields do not
interact, and the output is marked as unphysical. It uses the layout, units and names of the
Kelvin-Helmholtz producer, without meshes. Rows of vortices grow from shear layers at the maximum
rate of that instability:

    eps(t) = eps_end / (1 + (eps_end / eps_start - 1) exp(-Gamma t)),
    Gamma = omega_pe / (sqrt(8) gamma^1.5).

The grid is split along y into `rows` of equal height. Each holds one row of Stuart vortices
(`producers.stuart`), rotating opposite to its neighbours. A row is also periodic in y: psi and v_y
match at its edges and only v_x changes sign, as at a vortex sheet. Particles therefore never leave
their row or their rank's box, and ranks do not communicate. For a given seed, the output does not
depend on the number of ranks.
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
from workflow.data.plugins import MAX_COUNT, MAX_REPEATS, MAX_SECONDS, MAX_SIZE, at_most
from workflow.data.types import Array, Box, Frame, Grid, Hosting, Series, Unit
from workflow.errors import ConfigError

SOFTWARE = "Billow load generator"
COMMENT = "Particles advected in an analytic vortex flow: a load for streams, not physics."
CHARGE = {"e": -1.0, "i": 1.0}

log = logging.getLogger(__name__)

STREAM = "flow"

Allocate = Callable[[tuple[int, ...], np.dtype[np.generic]], Array]  # zeros of a shape and type


class Motion(enum.Enum):
    """Particle motion between two outputs."""

    VORTEX = "vortex"
    FROZEN = "frozen"  # repeat the first output, to measure a transport's peak throughput


@dataclass(frozen=True, kw_only=True)
class VortexFlow:
    """A load generator, not physics: particles advected in growing Stuart vortices, 2-D.

    The flow is cold and has no meshes and no z momentum. An output takes about 32 bytes per
    particle, of which 24 change between outputs.

    Attributes:
        last_step: Last step that may be written, inclusive.
        period: Steps between outputs.
        first_step: First step to write.
        grid: Cells along x and y; y must be a multiple of `rows`.
        rows: Number of vortex rows.
        ranks: Number of ranks. Each owns complete rows and writes one box.
        waves: Vortices per row.
        cell_m: Cell size [m].
        dt_s: Time step [s].
        density_m3: Number density [1/m^3].
        gamma: Lorentz factor of the streams.
        mass_ratio: Ion mass [m_e].
        particles_per_cell: Macro-particles per cell and species.
        species: Electrons ("e"), ions ("i") or both.
        eps_start: Initial vortex strength.
        eps_end: Final vortex strength, below 1/gamma. The limit 1 gives point vortices.
        momentum_prev: Whether to write momentumPrev1, the momentum one step earlier.
        motion: Particle motion between outputs.
        pace_s: Minimum wall time between outputs [s]; 0 for no limit.

    Raises:
        ConfigError: A setting is out of range.
    """

    last_step: int
    period: int = 1
    first_step: int = 0
    grid: tuple[int, int] = (192, 512)
    rows: int = 2
    ranks: int = 1
    waves: int = 5
    cell_m: float = 93.4635e-9
    dt_s: float = 1.79e-16
    density_m3: float = 1e25
    gamma: float = 1.021
    mass_ratio: float = 1836.152672
    particles_per_cell: int = 25
    species: tuple[Literal["e", "i"], ...] = ("e",)
    eps_start: float = 0.01
    eps_end: float = 0.9
    momentum_prev: bool = False
    motion: Motion = Motion.VORTEX
    pace_s: float = 0.0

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
            raise ConfigError(f"gamma must be finite and greater than 1, got {self.gamma}.")
        if not self.species or len(set(self.species)) < len(self.species):
            raise ConfigError(
                f"species must list e, i or both, once each, got {list(self.species)}."
            )
        self._check_grid()
        self._check_flow()

    def _check_grid(self) -> None:
        nx, ny = self.grid
        if nx < 1 or ny < self.rows or ny % self.rows:
            raise ConfigError(
                "grid must have at least 1 cell in x and a positive multiple of rows "
                f"({self.rows}) in y, got {nx} x {ny}."
            )
        if not 1 <= self.ranks <= self.rows:
            raise ConfigError(
                f"ranks must be between 1 and {self.rows}, got {self.ranks}. Each rank needs a "
                "complete row of vortices: use fewer ranks or more rows."
            )

    def _check_flow(self) -> None:
        if not 0 < self.eps_end < 1.0 / self.gamma:
            raise ConfigError(
                f"eps_end must be positive and less than 1/gamma ({1.0 / self.gamma:.4g}), got "
                f"{self.eps_end}. Above that limit the flow exceeds the speed of light."
            )
        if not 0 < self.eps_start <= self.eps_end:
            raise ConfigError(
                f"eps_start must be positive and at most eps_end ({self.eps_end}), got "
                f"{self.eps_start}."
            )
        cells = shear.beta(self.gamma) / math.sqrt(1.0 - self.eps_end**2) * self.step
        if cells > 1.0:
            raise ConfigError(
                f"dt_s must be at most {self.dt_s / cells:.3g} s so that particles move at most "
                f"one cell per step, got {self.dt_s:g}."
            )

    # ------------------------------------------------------------ Producer interface

    def offers(self) -> tuple[str, ...]:
        """Return the names of the records in every iteration."""
        return units.particle_records(self.species, momentum_prev=self.momentum_prev)

    def series(self) -> Series:
        """Return the series metadata, with PIConGPU's units and record names."""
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
        """Return the number of boxes, one per rank."""
        return self.ranks

    def iteration_bytes(self) -> int:
        """Return the maximum size of an iteration in bytes."""
        return units.iteration_bytes(self.series(), particles=self.per_row * self.rows)

    def iterations(self, seed: int, *, hosting: Hosting) -> FlowSimulation:
        """Return an iterator over the outputs. Ranks start when the first is requested."""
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
        """Return the vortex strength at a time given in steps."""
        rate = units.plasma_frequency(self.density_m3) * self.dt_s / (8.0**0.5 * self.gamma**1.5)
        behind = (self.eps_end / self.eps_start - 1.0) * np.exp(-rate * step)
        return np.asarray(self.eps_end / (1.0 + behind))

    def rows_of(self, rank: int) -> range:
        """Return the vortex rows that a rank owns."""
        return range(rank * self.rows // self.ranks, (rank + 1) * self.rows // self.ranks)

    @property
    def height(self) -> int:
        """Cells in y of one row of vortices."""
        return self.grid[1] // self.rows

    @property
    def per_row(self) -> int:
        """Number of particles per species in one vortex row; constant over the run."""
        return self.grid[0] * self.height * self.particles_per_cell

    def mass(self, species: str) -> float:
        """Return the mass of a real particle [m_e]."""
        return 1.0 if species == "e" else self.mass_ratio

    def _units(self) -> dict[str, Unit]:
        found: dict[str, Unit] = {}
        for name in self.species:
            found |= self.system.of_species(name)
        if not self.momentum_prev:
            found = {path: unit for path, unit in found.items() if "momentumPrev1" not in path}
        return found


# ---------------------------------------------------------------- rank program


@dataclass(frozen=True, kw_only=True)
class FlowSlot:
    """One rank's output in shared memory, and the starting state for its next output."""

    cells: tuple[Array, ...]  # per species (2, n) int32
    state: tuple[Array, ...]  # per species (4 or 6, n) float32: x, y, p(, p before) in x and y

    @classmethod
    def of(cls, config: VortexFlow, rank: int, zeros: Allocate) -> FlowSlot:
        """Allocate an output slot for a rank."""
        n = len(config.rows_of(rank)) * config.per_row
        quantities = 6 if config.momentum_prev else 4
        single, small = np.dtype(np.float32), np.dtype(np.int32)
        return cls(
            cells=tuple(zeros((2, n), small) for _ in config.species),
            state=tuple(zeros((quantities, n), single) for _ in config.species),
        )


def scatter(config: VortexFlow, seed: int, rank: int, slot: FlowSlot) -> None:
    """Place a rank's particles at random, with a separate generator for each row."""
    for index in range(len(config.species)):
        for part, row in _parts(config, rank):
            rng = np.random.default_rng(np.random.SeedSequence(seed, spawn_key=(index, row)))
            columns = np.repeat(np.arange(config.grid[0]), config.particles_per_cell)
            lines = np.arange(row * config.height, (row + 1) * config.height)
            slot.cells[index][0, part] = np.tile(columns, config.height)
            slot.cells[index][1, part] = np.repeat(lines, len(columns))
            slot.state[index][:2, part] = rng.random((2, config.per_row), dtype=np.float32)


def _parts(config: VortexFlow, rank: int) -> Iterator[tuple[slice, int]]:
    """Yield (particle slice, row) for each of a rank's rows."""
    for place, row in enumerate(config.rows_of(rank)):
        yield slice(place * config.per_row, (place + 1) * config.per_row), row


def advance(
    config: VortexFlow, rank: int, old: FlowSlot, new: FlowSlot, *, times: range, step: float
) -> None:
    """Advance `old` into `new`, one step per entry of `times`. `step` is c dt [cells] or 0."""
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
    """Compute a rank's first output in slot 0, using slot 1 as scratch space."""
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
    """Run one rank, without synchronising with the others."""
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
    log.info("load generator kernel is ready (%.1f s)", time.monotonic() - began)


# ---------------------------------------------------------------- the run


class FlowSimulation(Outputs):
    """Iterator over the outputs of a load generator run."""

    def __init__(self, config: VortexFlow, seed: int, hosting: Hosting) -> None:
        super().__init__(count=config.ranks, outputs=config.outputs, pace_s=config.pace_s)
        self._config, self._seed, self._hosting = config, seed, hosting
        self._units = config.series().units
        self._slots: tuple[tuple[FlowSlot, ...], ...] = ()

    def _start(self) -> ranks.Ranks:
        config = self._config
        warm_up()  # compile once, before the ranks fork
        zeros = np.zeros if self._hosting is Hosting.INLINE else ranks.shared_zeros
        self._slots = tuple(
            tuple(FlowSlot.of(config, rank, zeros) for _ in range(ranks.SLOTS))
            for rank in range(config.ranks)
        )
        room = max(slots[0].cells[0].shape[1] for slots in self._slots)
        self._weighting = np.full(room, config.system.weighting, np.float32)
        self._nothing = np.full(room, 0.0, np.float32)  # np.full commits real memory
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

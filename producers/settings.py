"""Settings of a particle-in-cell simulation, and the units and records derived from them."""

from __future__ import annotations

import abc
import enum
import math
from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np

from producers import checks, units
from producers.radiation import FarField, Radiation
from producers.solver import pic
from workflow.data.plugins import MAX_COUNT, MAX_REPEATS, MAX_SECONDS, MAX_SIZE, at_most
from workflow.data.types import Array, Grid, Series, Unit
from workflow.errors import ConfigError
from workflow.system import tcp


class Start(enum.Enum):
    """Where the particles of a cell start."""

    LATTICE = "lattice"  # quiet start: the same regular positions in every cell
    RANDOM = "random"


@dataclass(frozen=True, kw_only=True)
class SimulationSettings(abc.ABC):
    """Parameters and initial conditions of a simulation; see `producers.setup.Setup`.

    Attributes:
        last_step: Last step that may be written, inclusive.
        period: Steps between outputs.
        first_step: First step to write.
        grid: Cells along x, y and optionally z.
        ranks: Number of subdomains along y, each with one process and one box.
        threads: Threads per rank.
        hosts: Number of hosts that share the ranks. All but the first connect with `billow join`.
            Inline runs compute all ranks locally.
        listen: HOST:PORT at which the first host waits for the others; port 0 picks a free one.
        join_s: Timeout for the other hosts to join [s].
        cell_m: Cell size [m].
        dt_s: Time step [s].
        density_m3: Number density of each species [1/m^3].
        gamma: Lorentz factor of the streams.
        temperature_ev: Electron temperature [eV]. Ions are cold.
        mass_ratio: Ion mass [m_e].
        particles_per_cell: Macro-particles per cell and species.
        start: Initial placement of particles within a cell.
        shape: Particle shape.
        pusher: Particle pusher.
        dtype: Precision of the computation. Particles and fields are written as float32.
        momentum_prev: Whether to write momentumPrev1, the momentum before the last push.
        fields: Whether to write E and B.
        radiation: Settings for the electrons' far field, written per rank; None disables it.
        pace_s: Minimum wall time between outputs [s]; 0 for no limit.

    Raises:
        ConfigError: A setting is out of range, or the time step is too long to be stable.
    """

    STREAM: ClassVar[str]  # the name of its frames' stream

    last_step: int
    period: int
    first_step: int = 0
    grid: tuple[int, ...]
    ranks: int = 1
    threads: int = 1
    hosts: int = 1
    listen: str = "127.0.0.1:0"
    join_s: float = 60.0
    cell_m: float = 93.4635e-9
    dt_s: float = 1.79e-16
    density_m3: float = 1e25
    gamma: float = 1.021
    temperature_ev: float = 0.5
    mass_ratio: float = 1836.152672
    particles_per_cell: int = 25
    start: Start = Start.LATTICE
    shape: pic.Shape = pic.Shape.TSC
    pusher: pic.Pusher = pic.Pusher.BORIS
    dtype: Literal["float32", "float64"] = "float32"
    momentum_prev: bool = False
    fields: bool = True
    radiation: Radiation | None = None
    pace_s: float = 0.0

    def __post_init__(self) -> None:
        at_most(self, MAX_COUNT, "first_step", "last_step", "period")
        at_most(self, MAX_SIZE, "grid", "particles_per_cell")
        at_most(self, MAX_REPEATS, "ranks", "threads", "hosts")
        at_most(self, MAX_SECONDS, "join_s", "pace_s")
        checks.particle_total(self)
        counts = {"first_step": 0} | dict.fromkeys(
            ("period", "particles_per_cell", "threads", "hosts"), 1
        )
        checks.at_least(self, counts)
        checks.window(self)
        checks.positive(self, "cell_m", "dt_s", "density_m3", "mass_ratio", "join_s")
        checks.not_negative(self, "temperature_ev", "pace_s")
        if not 1 <= self.gamma < math.inf:
            raise ConfigError(f"gamma must be finite and at least 1, got {self.gamma}.")
        if self.dtype not in ("float32", "float64"):
            raise ConfigError(f"dtype must be 'float32' or 'float64', got '{self.dtype}'.")
        try:
            tcp.parse_address(self.listen)
        except ConfigError as e:
            raise ConfigError(f"listen: {e}") from e
        omega_dt = self.plasma.omega_dt  # building the plasma checks grid, ranks and Courant
        if self.hosts > self.ranks:
            raise ConfigError(f"hosts must be at most ranks ({self.ranks}), got {self.hosts}.")
        if omega_dt >= 1.0:
            raise ConfigError(
                f"dt_s must be less than {self.dt_s / omega_dt:.3g} s to resolve the plasma "
                f"frequency at density_m3 = {self.density_m3:g}, got {self.dt_s:g}."
            )
        if self.radiation is not None and (self.radiation.start or 0) > self.last_step:
            raise ConfigError(
                f"radiation.start must be at most last_step ({self.last_step}), got "
                f"{self.radiation.start}."
            )

    # ------------------------------------------------------------ initial conditions

    @abc.abstractmethod
    def particles(self, seed: int, row: int) -> tuple[Array, Array, Array, Array]:
        """Return the initial particles of one grid row. Electrons and ions share positions.

        Args:
            seed: Seed of the run. Use a separate generator for each row, so that the result does
                not depend on the number of ranks.
            row: Cell index along y.

        Returns:
            Cell indices (d, n) int32, in-cell positions (d, n), and u = gamma beta of the electrons
            (3, n) and of the ions (3, n).
        """

    # ------------------------------------------------------------ Producer interface

    def offers(self) -> tuple[str, ...]:
        """Return the names of the records in every iteration."""
        particles = units.particle_records(("e", "i"), momentum_prev=self.momentum_prev)
        return particles + tuple(sorted(self._meshes))

    def series(self) -> Series:
        """Return the series metadata, with PIConGPU's units and record names."""
        system = self.system
        constants: dict[str, float] = {}
        for species in self.plasma.species:
            constants |= system.constants(species.name, charge=species.charge, mass=species.mass)
        return Series(
            grid=Grid(shape=self.grid, spacing_m=(self.cell_m,) * len(self.grid)),
            dt_s=self.dt_s,
            software="Billow",
            software_version=units.software_version(),
            units=self._units(),
            meshes=self._meshes,
            mesh_position=self._mesh_position(),
            constants=constants,
            attributes={
                **system.attributes(),
                **units.algorithm_attributes(
                    species=("e", "i"),
                    dimensions=len(self.grid),
                    shape_order=self.shape.order,
                    pusher=self.pusher.label,
                    fields=self.fields,
                ),
            },
        )

    def boxes(self) -> int:
        """Return the number of boxes, one per rank."""
        return self.ranks

    def iteration_bytes(self) -> int:
        """Return the maximum bytes per iteration: all particles, fields and amplitudes."""
        particles = self.particles_per_cell * math.prod(self.grid)
        seen = self.radiation
        rows = self.ranks * len(seen.directions) * seen.frequencies if seen is not None else 0
        return units.iteration_bytes(self.series(), particles=particles) + rows * 3 * 16

    # ------------------------------------------------------------ derived

    @property
    def plasma(self) -> pic.Plasma:
        """The solver's view of this run."""
        return pic.Plasma(
            grid=self.grid,
            step=units.C * self.dt_s / self.cell_m,
            omega_dt=units.plasma_frequency(self.density_m3) * self.dt_s,
            per_cell=self.particles_per_cell,
            species=(
                pic.Species(name="e", charge=-1.0, mass=1.0),
                pic.Species(name="i", charge=1.0, mass=self.mass_ratio),
            ),
            shape=self.shape,
            pusher=self.pusher,
            dtype=np.dtype(self.dtype),
            ranks=self.ranks,
            threads=self.threads,
            keep_previous=self.momentum_prev or self.radiation is not None,
        )

    @property
    def thermal(self) -> float:
        """Spread of each component of the electrons' u (non-relativistic)."""
        energy = units.ELECTRON_MASS * units.C**2
        return math.sqrt(self.temperature_ev * units.ELEMENTARY_CHARGE / energy)

    def far_field(self) -> FarField | None:
        """Create a far-field accumulator for electrons, or return None if radiation is off."""
        if self.radiation is None:
            return None
        return FarField(
            self.radiation,
            omega=self.radiation.omega(self.plasma.omega_dt),
            cell=(1.0 / self.plasma.step,) * len(self.grid),
            length=self.grid,
        )

    def radiates(self, step: int) -> bool:
        """Return whether the step ending at iteration `step` contributes to the radiation."""
        if self.radiation is None:
            return False
        start = self.radiation.start
        return step >= (self.first_step - self.period + 1 if start is None else start)

    @property
    def system(self) -> units.UnitSystem:
        """PIConGPU's units for this run."""
        weighting = self.density_m3 * self.cell_m**3 / self.particles_per_cell
        return units.UnitSystem(
            cell_m=self.cell_m, dt_s=self.dt_s, weighting=weighting, dimensions=len(self.grid)
        )

    @property
    def _meshes(self) -> frozenset[str]:
        return frozenset(path.split("/")[0] for path in self._mesh_position())

    def _mesh_position(self) -> dict[str, tuple[float, ...]]:
        """Return the in-cell position of each mesh component; zero for radiation meshes."""
        found = self.system.yee_position() if self.fields else {}
        if self.radiation is not None:
            found |= dict.fromkeys(self.system.of_radiation(), (0.0, 0.0, 0.0))
        return found

    def _units(self) -> dict[str, Unit]:
        """Units of everything that is written, by component path."""
        system = self.system
        found = system.of_fields() if self.fields else {}
        found |= system.of_radiation() if self.radiation is not None else {}
        for name in ("e", "i"):
            found |= system.of_species(name)
        if not self.momentum_prev:
            found = {path: unit for path, unit in found.items() if "momentumPrev1" not in path}
        return found

    @property
    def outputs(self) -> range:
        """The iterations that are written."""
        return range(self.first_step, self.last_step + 1, self.period)

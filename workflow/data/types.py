"""The data types of the pipeline: frozen, keyword-only dataclasses of NumPy arrays.

    Frame ──transforms──▶ Sample ──replay──▶ Batch ──learner──▶ Gradient ──reducer──▶ Update

Constructors make all arrays read-only, because Ray delivers read-only arrays and inline runs must
behave the same.

`offset`, `extent`, `shape` and `spacing_m` of boxes and grids use the axis order x, y(, z). Mesh
arrays are C-ordered as openPMD stores them: (y, x) or (z, y, x).
"""

from __future__ import annotations

import enum
import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from workflow.data.arrays.digests import digest_of
from workflow.data.arrays.stored import is_stored

Array = NDArray[Any]
DropKind = Literal["defect", "non_finite", "error", "misdeclared", "empty", "land", "no_window"]
QUIET: tuple[DropKind, ...] = ("land", "no_window")  # these cause no warning

DIMENSIONLESS = (0.0,) * 7
LENGTH = (1.0, 0.0, 0.0, 0.0, 0.0, 0.0, 0.0)
VELOCITY = (1.0, 0.0, -1.0, 0.0, 0.0, 0.0, 0.0)
MOMENTUM = (1.0, 1.0, -1.0, 0.0, 0.0, 0.0, 0.0)
MASS = (0.0, 1.0, 0.0, 0.0, 0.0, 0.0, 0.0)
CHARGE = (0.0, 0.0, 1.0, 1.0, 0.0, 0.0, 0.0)
ELECTRIC_FIELD = (1.0, 1.0, -3.0, -1.0, 0.0, 0.0, 0.0)
MAGNETIC_FIELD = (0.0, 1.0, -2.0, -1.0, 0.0, 0.0, 0.0)
ACTION = (2.0, 1.0, -1.0, 0.0, 0.0, 0.0, 0.0)  # energy times time
PER_TIME = (0.0, 0.0, -1.0, 0.0, 0.0, 0.0, 0.0)


class StreamState(enum.Enum):
    """The state of a stream, as seen by a reader."""

    RUNNING = "running"
    STALLED = "stalled"  # no new data within the idle timeout
    ENDED = "ended"  # the producer closed it
    PRODUCER_LOST = "producer_lost"  # the producer disappeared without closing it


class Hosting(enum.Enum):
    """Whether components run in the calling thread or each in its own process."""

    INLINE = "inline"
    PROCESSES = "processes"


class Key(NamedTuple):
    """Identifies a box by stream name, iteration number and box index, as in the ledger."""

    stream: str
    iteration: int
    box: int


def offsets_are_lengths(offsets: Array) -> bool:
    """Return whether `positionOffset` values are lengths rather than cell indices.

    This holds for floats that are fractional or all zero: codes that store positions as lengths
    write zero offsets.
    """
    if offsets.dtype.kind in "iu" or not offsets.size:
        return False
    return bool(not offsets.any() or (offsets % 1).any())


def _freeze(arrays: Mapping[str, Array]) -> dict[str, Array]:
    """Return read-only views of the arrays; the originals stay writable."""
    frozen = {}
    for name, array in arrays.items():
        is_frozen = type(array) is np.ndarray and not array.flags.writeable
        if is_frozen or is_stored(array):
            frozen[name] = array
            continue
        view = np.asarray(array).view()
        view.flags.writeable = False
        frozen[name] = view
    return frozen


class _ReadOnlyArrays:
    """Dataclass mixin that makes array fields and the values of `arrays` read-only."""

    def __post_init__(self) -> None:
        own = vars(self)
        for name, value in own.items():
            if isinstance(value, np.ndarray):
                own[name] = _freeze({"": value})[""]
            elif name == "arrays":
                own[name] = _freeze(value)


@dataclass(frozen=True, kw_only=True)
class Unit:
    """The openPMD unit metadata of one record component.

    Attributes:
        si: Conversion factor: the value in SI units is `value * si`.
        dimension: Powers of m, kg, s, A, K, mol and cd.
        macro_weighted: Whether values describe a whole macro-particle.
        weighting_power: Power of `weighting` that scales a particle's value to the macro-particle.
        time_offset: Offset from the iteration's time, in time steps.
        label: The unit as text, if a file without openPMD metadata states one, such as "degC".
        summed: Whether values are sums over the interval between outputs.
    """

    si: float
    dimension: tuple[float, ...] = DIMENSIONLESS
    macro_weighted: bool = False
    weighting_power: float = 0.0
    time_offset: float = 0.0
    label: str = ""
    summed: bool = False


@dataclass(frozen=True, kw_only=True)
class Domain:
    """The cells that the boxes of an iteration divide. It follows a moving window.

    Attributes:
        axes: Axis labels in alphabetical order, such as ("x", "z") or ("r", "z").
        first: Index of the first cell, as in `Box.offset`.
        shape: Number of cells.
        origin_m: Lower edge of the first cell [m]; empty if unknown.
        spacing_m: Cell size [m]; empty if unknown.
    """

    axes: tuple[str, ...]
    first: tuple[int, ...]
    shape: tuple[int, ...]
    origin_m: tuple[float, ...] = ()
    spacing_m: tuple[float, ...] = ()

    def edges(self, axis: str, count: int) -> list[int]:
        """Return the count + 1 cell indices that divide an axis as evenly as possible."""
        i = self.axes.index(axis)
        return [self.first[i] + k * self.shape[i] // count for k in range(count + 1)]

    def dimensions(self) -> tuple[Dimension, ...]:
        """Return the axes of a field that covers it."""
        unknown = [None] * len(self.axes)
        places = self.origin_m or unknown, self.spacing_m or unknown
        axes = zip(self.axes, self.shape, *places, strict=True)
        return tuple(Dimension(axis, "", int(size), at, cell) for axis, size, at, cell in axes)


class Dimension(NamedTuple):
    """One axis of a record, over the whole domain.

    Attributes:
        axis: Its meaning: "x", "y", "z", "r", "component", "time" or "trajectory".
        name: What the file calls it, such as "lon"; empty if it has no name.
        size: Its length; 0 for times and trajectories.
        origin: The first coordinate, if they are evenly spaced.
        spacing: The difference between such coordinates.
        values: Any other coordinates, or the labels of components.
        kind: What the attributes of the coordinates declare: "latitude", "level" or "other".
        sizes: The widths of the cells, or on a latitude their relative areas, if it has bounds.
        measure: The field with the sizes of the record's cells, if its attributes name one.
    """

    axis: str
    name: str = ""
    size: int = 0
    origin: float | None = None
    spacing: float | None = None
    values: tuple[float | str, ...] = ()
    kind: str = ""
    sizes: tuple[float, ...] = ()
    measure: str = ""


class Span(NamedTuple):
    """A box's edges along one axis, counted from the start of the domain, and the domain's size."""

    low: int
    high: int
    size: int | None


@dataclass(frozen=True, kw_only=True)
class Box:
    """One rank's chunk of one iteration, or one tile of `source.tiles`.

    Attributes:
        index: Index of the box within the iteration.
        offset: Lower corner in cells, in the order x, y(, z).
        extent: Size in cells, in the order x, y(, z).
        host: The writer's host, if the stream reports it.
        particles: Particle count over all species according to the metadata, if any; see
            `Frame.particles` for the verified count. Ignored in comparisons.
        domain: The grid that `offset` and `extent` refer to, set by readers if it is known.
        tile: For a tile, (axis, index, number of tiles) of each tiled axis.
        ranges_m: Edges [m] by axis, taken from the particles where no grid gives them.
        empty_species: Those of which it has no particles, as far as the metadata shows that.
    """

    index: int
    offset: tuple[int, ...]
    extent: tuple[int, ...]
    host: str | None = None
    particles: int | None = field(default=None, compare=False)
    domain: Domain | None = field(default=None, compare=False, repr=False)
    tile: tuple[tuple[str, int, int], ...] = field(default=(), compare=False, repr=False)
    ranges_m: Mapping[str, tuple[float, float]] | None = field(
        default=None, compare=False, repr=False
    )
    empty_species: frozenset[str] = field(default=frozenset(), compare=False, repr=False)

    @property
    def axes(self) -> tuple[str, ...]:
        """The axis labels of `offset` and `extent`."""
        return self.domain.axes if self.domain else tuple("xyz"[: len(self.offset)])

    @property
    def spans(self) -> dict[str, Span]:
        """The box's place by axis: in cells or, along a tiled axis without a grid, in tiles."""
        spans = {axis: Span(index, index + 1, count) for axis, index, count in self.tile}
        for i, axis in enumerate(self.axes):
            low = self.offset[i] - (self.domain.first[i] if self.domain else 0)
            size = self.domain.shape[i] if self.domain else None
            spans[axis] = Span(low, low + self.extent[i], size)
        return spans

    @property
    def bounds_m(self) -> dict[str, tuple[float, float]]:
        """The known edges [m] by axis. In RZ geometry, x and y span the outer diameter."""
        bounds = {}
        if (domain := self.domain) is not None:
            for i, cell in enumerate(domain.spacing_m):
                low = domain.origin_m[i] + (self.offset[i] - domain.first[i]) * cell
                bounds[domain.axes[i]] = low, low + self.extent[i] * cell
        if "r" in bounds:
            bounds["x"] = bounds["y"] = -bounds["r"][1], bounds["r"][1]
        return {**bounds, **(self.ranges_m or {})}


@dataclass(frozen=True, kw_only=True)
class Grid:
    """The global mesh of a simulation.

    Attributes:
        shape: Number of cells along x, y(, z).
        spacing_m: Cell size [m] along x, y(, z).
        axes: Axis names in alphabetical order if they are not x, y(, z), such as ("x", "z").
    """

    shape: tuple[int, ...]
    spacing_m: tuple[float, ...]
    axes: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Series:
    """Metadata shared by all iterations of a simulation, like openPMD's root attributes.

    Attributes:
        grid: The global mesh.
        dt_s: Simulation time step [s].
        software: Name of the simulation code.
        software_version: Version of the simulation code.
        units: Units by component path, keyed like `Frame.arrays`.
        meshes: Names of the mesh records, such as "E" and "B".
        mesh_position: Position of each mesh component within a cell, in fractions of a cell.
        constants: Values shared by all particles of a species, such as "e/mass". NumPy scalars keep
            their dtype; other numbers are stored as float64.
        attributes: Extra attributes, written unchanged to every iteration. Names that start with
            "/" belong to the series instead.
    """

    grid: Grid
    dt_s: float
    software: str
    software_version: str = ""
    units: Mapping[str, Unit] = field(default_factory=dict)
    meshes: frozenset[str] = frozenset()
    mesh_position: Mapping[str, tuple[float, ...]] = field(default_factory=dict)
    constants: Mapping[str, float] = field(default_factory=dict)
    attributes: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Member:
    """The simulation of an ensemble that a frame comes from.

    Attributes:
        index: Position of the member in the design.
        step: Position of the frame in the member's own output: 0, 1, 2, ...
        held_out: Whether the member is used only for validation.
        running: Indices of the started members that may still send frames, if known.
        iteration: The frame's iteration number in the member's own output, if known.
    """

    index: int
    step: int
    held_out: bool = False
    running: tuple[int, ...] | None = None
    iteration: int | None = None


class FieldSummary(NamedTuple):
    """What the driver needs to know of a mesh component, whose values it may never see.

    Attributes:
        low: Smallest valid value in SI units; NaN if there is none.
        high: Largest valid value.
        dimension: See `Unit`.
        invalid: Number of cells that were NaN, fill values or outliers. They are NaN now.
        fill_values: The fill values among them, in SI units.
        outlier: The largest outlier among them, or 0.
        oscillates: Whether neighbouring cells alternate, as in a numerical instability.
        trusted: Whether the user has turned the detection of invalid values off.
        checksum: CRC-32 of a field that is not predicted, to notice when it changes.
    """

    low: float
    high: float
    dimension: tuple[float, ...] = DIMENSIONLESS
    invalid: int = 0
    fill_values: tuple[float, ...] = ()
    outlier: float = 0.0
    oscillates: bool = False
    trusted: bool = False
    checksum: int = 0


class Descriptor(NamedTuple):
    """What a sample is like, for the replay policies.

    Both numbers are base-2 logarithms, averaged over the channels, or NaN if unknown. Each is the
    median over the latest outputs of the sample's box, so that one noisy output is no regime.

    Attributes:
        pace: Of the RMS change since the previous output, for the fields of a time window.
        spread: Of the standard deviation over the cells, nodes or particles.
    """

    pace: float = np.nan
    spread: float = np.nan


class Targets(NamedTuple):
    """The outputs that a time window predicts, oldest first.

    Attributes:
        times_s: The time of each.
        parameters: The simulation's parameters at each.
        first_given: The channel of "input" at which the fields given for each of them begin.
        start_s: The time of the newest input frame; NaN if there is none.
        start_parameters: The simulation's parameters at that frame.
    """

    times_s: tuple[float, ...]
    parameters: tuple[Mapping[str, float], ...]
    first_given: int
    start_s: float = float("nan")
    start_parameters: Mapping[str, float] = {}


@dataclass(frozen=True, kw_only=True)
class Frame(_ReadOnlyArrays):
    """The data of one box of one iteration of one stream.

    Attributes:
        stream: Name of the stream.
        iteration: The iteration number.
        time_s: Time since the start of the simulation, or since `date` [s].
        dt_s: Simulation time step [s].
        date: If the source's times are dates, the one from which they count.
        box: The region that the frame covers.
        arrays: Data by openPMD path, without the base path. Particle data ("e/momentum/x",
            "e/weighting") has shape (n,). Mesh components ("E/x") are restricted to the box and
            have shape (y, x) or (z, y, x). Constant components are broadcast with zero strides.
            Transforms add their outputs under plain names, such as "particles".
        units: Units, keyed like `arrays`.
        particles: Total particle count of each species in the box, set by readers. The arrays are
            shorter after a partial read or subsampling, and `weighting` is not rescaled. To
            estimate a sum over the box, multiply the sum over the arrays by the sampling ratio
            `particles["e"] / len(arrays["e/weighting"])`, unless the species is `resampled`.
        resampled: For each species that was drawn by weight, the sum of its stored `weighting`
            over the box. Every drawn particle represents an equal share of that sum.
        member: The ensemble member, if any. `iteration` then counts the outputs of all members,
            and `time_s` is the member's own time.
        parameters: The simulation's scalar parameters by name.
        summaries: By path, for the mesh components that a field transform has read.
        targets: Set by a time window.
        dimensions: By record, for the fields whose file has names or coordinates for their axes.
        interval: The iterations and seconds between the simulation's outputs, once they repeat.
            For a joined frame, they are those of the secondary stream.
        fingerprint: Of its values as they were read, once the transforms have begun; see
            `workflow.scoring.fingerprints`.
        connectivity: A checksum of the edges, after `transforms.graph:Graph`.
        follows_restart: Whether the previous output may be of another attempt of the solver.
    """

    stream: str
    iteration: int
    time_s: float
    dt_s: float
    box: Box
    arrays: Mapping[str, Array]
    units: Mapping[str, Unit] = field(default_factory=dict)
    particles: Mapping[str, int] = field(default_factory=dict)
    resampled: Mapping[str, float] = field(default_factory=dict)
    member: Member | None = None
    parameters: Mapping[str, float] = field(default_factory=dict)
    summaries: Mapping[str, FieldSummary] = field(default_factory=dict, repr=False)
    targets: Targets | None = field(default=None, repr=False)
    dimensions: Mapping[str, tuple[Dimension, ...]] = field(default_factory=dict, repr=False)
    interval: tuple[int, float] | None = field(default=None, repr=False)
    fingerprint: int = field(default=0, repr=False, compare=False)
    connectivity: int = field(default=0, repr=False, compare=False)
    date: str = field(default="", repr=False)
    follows_restart: bool = field(default=False, repr=False, compare=False)

    @property
    def key(self) -> Key:
        return Key(self.stream, self.iteration, self.box.index)


@dataclass(frozen=True, kw_only=True)
class Dropped:
    """A box that was discarded deliberately. It is recorded in the ledger.

    Attributes:
        key: The discarded box.
        by: Name of the component that discarded it.
        reason: Why it was discarded.
        kind: What Billow acts on. "empty", "land" and "no_window" are no faults of the data.
    """

    key: Key
    by: str
    reason: str
    kind: DropKind = field(default="defect", compare=False)


@dataclass(frozen=True, kw_only=True)
class Missed:
    """An iteration that no reader will receive. It is recorded in the ledger.

    Attributes:
        iteration: The iteration number.
        boxes: Indices of its boxes.
        fate: "dropped" if it was discarded deliberately, otherwise "lost".
        why: The reason.
    """

    iteration: int
    boxes: tuple[int, ...]
    fate: Literal["dropped", "lost"]
    why: str


@dataclass(frozen=True, kw_only=True)
class Sample(_ReadOnlyArrays):
    """One training example, produced from one frame.

    Attributes:
        stream: Name of the frame's stream.
        iteration: The frame's iteration number.
        time_s: Simulation time [s].
        box: The frame's box.
        arrays: Float32 arrays, such as "particles" (n, 6) and "spectrum" (512,). They are not
            normalised until a batch is drawn. Fields are float64 if float32 cannot hold them.
        member: The frame's ensemble member, if any.
        masked: Whether NaN marks invalid cells of a field, rather than a bad sample.
        fingerprint: That of the frame.
        parameters: Those of the frame.
        descriptor: Set as it enters replay, if a policy may use it.
        whole_spread: For a validation patch, the standard deviation of each channel of "target" on
            the grid that it was cut from.
    """

    stream: str
    iteration: int
    time_s: float
    box: Box
    arrays: Mapping[str, Array]
    member: Member | None = None
    masked: bool = False
    fingerprint: int = field(default=0, repr=False, compare=False)
    parameters: Mapping[str, float] = field(default_factory=dict, repr=False, compare=False)
    descriptor: Descriptor = field(default=Descriptor(), repr=False, compare=False)
    whole_spread: tuple[float, ...] = field(default=(), repr=False, compare=False)

    @property
    def key(self) -> Key:
        return Key(self.stream, self.iteration, self.box.index)


@dataclass(frozen=True, kw_only=True)
class SpectrumAxis:
    """What is known of the detector behind a sample's spectrum.

    Attributes:
        omega: The angular frequencies, (frequencies,).
        unit: Their unit.
        direction: The vector (x, y, z) from the plasma to the detector.
    """

    omega: Array
    unit: Literal["omega_pe", "rad/s"]
    direction: tuple[float, ...] | None = None


class _DigestOnDemand:
    """Computes `Batch.digest` on first access, since hashing costs more than building a batch."""

    def __get__(self, batch: Batch | None, owner: type[Batch]) -> str:
        if batch is None:
            return ""  # the field's default: not computed yet
        known = vars(batch)
        if not known["digest"]:
            known["digest"] = digest_of(batch.arrays, label=json.dumps(batch.sample_keys))
        return str(known["digest"])

    def __set__(self, batch: Batch, value: str) -> None:
        vars(batch)["digest"] = value


@dataclass(frozen=True, kw_only=True)
class Batch(_ReadOnlyArrays):
    """A micro-batch: the input for one gradient.

    Attributes:
        step: The training step.
        part: Index of the micro-batch within the step.
        arrays: Stacked, normalised samples of shape (samples, ...).
        sample_keys: The key of each sample.
        from_now: Number of leading samples that are recent. The rest are replayed.
        seed: Seed for all of the learner's random draws on this micro-batch.
        digest: Digest of `sample_keys` and `arrays`, computed on first access.
    """

    step: int
    part: int
    arrays: Mapping[str, Array]
    sample_keys: tuple[Key, ...] = ()
    from_now: int
    seed: int
    digest: str = _DigestOnDemand()  # type: ignore[assignment]


@dataclass(frozen=True, kw_only=True)
class Gradient(_ReadOnlyArrays):
    """The gradient of one micro-batch.

    Attributes:
        learner: Name of the learner that it is credited to.
        step: The training step.
        part: Index of the micro-batch within the step.
        values: The flattened gradient: (d,) float32 for d model parameters.
        sample_keys: Keys of the micro-batch's samples.
        digest: Digest of `values`, as reported by the learner.
        buffers: How many of the last values are changes of buffers, such as batch-norm statistics.
    """

    learner: str
    step: int
    part: int
    values: Array
    sample_keys: tuple[Key, ...]
    digest: str
    buffers: int = 0


@dataclass(frozen=True, kw_only=True)
class Update(_ReadOnlyArrays):
    """The aggregated gradient of one training step.

    Dead, slow and Byzantine learners are reported in the fields and raise no exception.

    Attributes:
        step: The training step.
        values: (d,) float32, or None if the step is skipped.
        heard: Learners (with voting, micro-batches) whose gradients arrived.
        missing: Those whose gradients were expected but did not arrive.
        suspects: Why a gradient was rejected or is distrusted, by learner.
        reason: Why the step is skipped; empty if there are `values`.
    """

    step: int
    values: Array | None
    heard: tuple[str, ...]
    missing: tuple[str, ...]
    suspects: Mapping[str, str]
    reason: str

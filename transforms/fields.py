"""Transforms for meshes in one to three dimensions.

Their arrays have shape (channels, *grid) and SI units. The grid is in array order, (z, y, x), and
so are all per-axis settings. Stages that change the grid apply to every field on it, before or
after its channels are stacked; see also `workflow.data.contract.off_grid`. NaN marks invalid cells.
"""

from __future__ import annotations

import logging
import math
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, Literal

import numpy as np

from transforms import meshes
from transforms.invalid_cells import inspect_fields
from workflow.data.abilities import transform_abilities as abilities
from workflow.data.abilities.patches import is_part
from workflow.data.abilities.transform_abilities import DeclaresDraws, supports
from workflow.data.arrays import locality, scratch, stored
from workflow.data.arrays.cuts import cells_of, deferred_cells
from workflow.data.contract import ArrayMeaning, Channel, DataContract
from workflow.data.contract.description import TIME
from workflow.data.plugins import MAX_REPEATS, MAX_SIZE, at_most, suggest_name
from workflow.data.protocols import Transform
from workflow.data.types import Array, Dropped, Frame, Targets
from workflow.data.windows import GIVEN, NOW, STACKED, TIME_TOLERANCE, ModelStep, TimeWindows
from workflow.data.windows.division import Output
from workflow.data.windows.period import ANY_INTERVAL, INTERVAL
from workflow.data.windows.steps import INPUT, MESH, POSITIONS, TARGET, channel_range
from workflow.data.windows.tracks import LAND, lacks_valid_cells
from workflow.errors import ConfigError

log = logging.getLogger(__name__)

VALIDATE_EVERY = 6  # outputs per input frame, so that at least two thirds of all windows train
MAX_VALUE = 1e150  # float64 cannot hold the variance of larger values
NARROW_RANGE = 2.0**-14  # of a parameter's magnitude; float32 has about 1,000 values in it
EXACT = "If their difference matters, set float64: true."
SOURCES = (
    "A parameter is one of the ensemble, a number that the simulation yields or writes, or a "
    "numeric argument of source.producer that is listed in names. `billow infer` also takes "
    "--parameter NAME=VALUE."
)


class _FieldStage:
    reads_only_needs = True
    has_fields = True
    converts_units = "to SI"

    def needs(self) -> tuple[str, ...]:
        return ()

    def makes(self) -> Mapping[str, None]:
        return {}

    def defaults(self, chain: Sequence[Transform]) -> dict[str, Any]:
        if not self.makes():
            return {}
        made = {name: isinstance(s, _FieldStage) for s in chain for name in s.makes()}
        arrays = [name for name, is_field in made.items() if is_field or name in (INPUT, TARGET)]
        step = autoregressive_stage(chain)
        normaliser = {
            "use": "transforms.channel_normaliser:ChannelNormaliser",
            "arrays": arrays,
            "history": step.history if step else 0,
        }
        return {"transforms.normaliser": normaliser}


@dataclass(frozen=True, kw_only=True)
class Channels(_FieldStage):
    """Stack mesh records into one array.

    Attributes:
        records: Records ("E"), components ("E/x") or outputs of earlier transforms, in channel
            order.
        name: Name of the output array, (channels, *grid).
    """

    records: tuple[str, ...]
    name: str = TARGET

    draws = False

    def __post_init__(self) -> None:
        _check_records(self, self.records)

    def needs(self) -> tuple[str, ...]:
        return tuple(self.records)

    def makes(self) -> Mapping[str, None]:
        return {self.name: None}

    def units(self) -> Mapping[str, str]:
        return {self.name: f"{', '.join(self.records)} in SI units"}

    def channel_names(self, frame: Frame) -> list[str]:
        return meshes.channel_names(frame, self.records)

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame | Dropped:
        found = _inspected(self, frame, self.records)
        if isinstance(found, Dropped):
            return found
        if lacks_valid_cells(found, meshes.components(found, self.records)):
            return Dropped(key=frame.key, by="Channels", reason=LAND, kind="land")
        stacked = _with(found, {self.name: _stack(found, self.records)})
        return meshes.with_origin(stacked, self.records, [self.name])


@dataclass(frozen=True, kw_only=True)
class NextStep(_FieldStage):
    """Pair the fields of earlier outputs ("input") with the current ones ("target").

    A window never spans a gap, a restart or two ensemble members, and no training window contains a
    held-out frame. A frame that completes no window is dropped, with the reason. With `unroll`,
    the target has the shape (steps, channels, *grid).

    Attributes:
        records: The fields to predict; see `Channels`.
        history: Number of input frames. Their channels are concatenated, oldest first. With 0, the
            input has only the `given` fields.
        stride: Number of outputs from one frame of a window to the next.
        period: Solver steps between outputs. By default this is inferred, which costs the
            first pair unless it is one step of the solver.
        given: Prescribed fields, such as coefficients or a forcing. Their values at the target's
            time are appended to the input, or with a `stride` their mean over the outputs of the
            step. A static field needs to be written only once.
        unroll: Model steps in a training sample. The network still maps one step.
        validation_unroll: Model steps in a validation sample; by default `unroll`.
        interval_s: Time between outputs, instead of or in addition to `period`.
        tolerance: Relative difference up to which times between outputs are equal. None pairs
            outputs by their iteration numbers, whatever the time between them. 1 pairs all
            consecutive outputs.
        prescribed_mesh: Whether the motion of a mesh is known in advance. The model then gets the
            "positions" of its target, and otherwise those of its latest input frame.
    """

    records: tuple[str, ...]
    history: int = 1
    stride: int = 1
    period: int | None = None
    given: tuple[str, ...] = ()
    unroll: int = 1
    validation_unroll: int | None = None
    interval_s: float | None = None
    tolerance: float | None = TIME_TOLERANCE
    prescribed_mesh: bool = False

    draws = False

    def __post_init__(self) -> None:
        _check_records(self, self.records)
        _check_records(self, self.needs())
        _check_positive(self, "stride", "period", "unroll", "validation_unroll")
        at_most(self, MAX_REPEATS, "history", "stride", "unroll", "validation_unroll")
        needs_input_frames = self.unrolls or not self.given
        if self.history < (1 if needs_input_frames else 0):
            raise ConfigError(
                "NextStep.history must be at least 1, or 0 with 'given' fields and one step, got "
                f"{self.history}."
            )
        if self.tolerance is not None and not 0 <= self.tolerance <= ANY_INTERVAL:
            raise ConfigError(f"NextStep.tolerance must be from 0 to 1, got {self.tolerance}.")
        if self.interval_s is not None and (self.tolerance is None or not self.interval_s > 0):
            raise ConfigError("NextStep.interval_s must be positive, and needs a tolerance.")

    @property
    def unrolls(self) -> bool:
        """Whether any sample has several steps."""
        return max(self.unroll, self.validation_unroll or 1) > 1

    @cached_property
    def windows(self) -> TimeWindows:
        step = ModelStep(period=self.period, interval_s=self.interval_s, tolerance=self.tolerance)
        return TimeWindows(
            length=self.history + self.unroll,
            validation_length=self.history + (self.validation_unroll or self.unroll),
            history=self.history,
            stride=self.stride,
            given=self.given,
            step=step,
            prescribed_mesh=self.prescribed_mesh,
        )

    def one_step(self) -> NextStep:
        """Return the stage that makes the samples of a trained model."""
        return replace(self, unroll=1, validation_unroll=None)

    def needs(self) -> tuple[str, ...]:
        return (*self.records, *self.given)

    def static(self) -> tuple[str, ...]:
        return tuple(self.given)

    def makes(self) -> Mapping[str, None]:
        return {INPUT: None, TARGET: None}

    def units(self) -> Mapping[str, str]:
        return dict.fromkeys(self.makes(), f"{', '.join(self.records)} in SI units")

    def describe_arrays(self, source: DataContract) -> Mapping[str, ArrayMeaning]:
        target = source.channels(self.records)
        inputs = target * self.history + source.channels(self.given)
        return {INPUT: ArrayMeaning(inputs), TARGET: ArrayMeaning(target)}

    def defaults(self, chain: Sequence[Transform]) -> dict[str, Any]:
        every = VALIDATE_EVERY * max(1, self.history + self.unroll - 1)
        return {**super().defaults(chain), "validation.every": every}

    def check_place(self, chain: Sequence[Transform]) -> None:
        if not self.unrolls:
            return
        if autoregressive_stage(chain) is None:
            raise ConfigError(
                "NextStep.unroll feeds the model its own output, so later stages must not change "
                "what the arrays mean. Move your transform before NextStep, or set augments = True "
                "on it if it only augments."
            )
        later = chain[chain.index(self) + 1 :]
        has_vector = False
        for stage in later:
            if has_vector and isinstance(stage, Crop | Patch | Coarsen):
                raise ConfigError(f"With unroll, {type(stage).__name__} must precede Parameters.")
            has_vector |= isinstance(stage, Parameters) and stage.append_to is None
        for stage in chain:
            per_step = stage is self or (isinstance(stage, Parameters) and stage in later)
            if not per_step and set(stage.makes()) - {*self.needs(), *MESH}:
                raise ConfigError(
                    f"With NextStep.unroll, {type(stage).__name__} would give all steps the values "
                    "of the last one. List fields in 'given', and put Parameters after NextStep."
                )

    def channel_names(self, frame: Frame) -> list[str]:
        return meshes.channel_names(frame, self.records)

    def inspect(self, frame: Frame) -> Frame | Dropped:
        """Mask the invalid cells of the records that a frame has, and summarise them."""
        if self.unrolls and POSITIONS in frame.arrays:
            self._require_fixed_mesh(frame)
        found = _inspected(self, frame, _present(frame, self.needs()))
        if isinstance(found, Dropped) or not self.given:
            return found
        summaries = dict(found.summaries)
        for path in meshes.components(found, _present(found, self.given)):
            checksum = zlib.crc32(
                np.ascontiguousarray(found.arrays[path]).reshape(-1).view("u1").data
            )
            summaries[path] = summaries[path]._replace(checksum=checksum)
        return replace(found, summaries=summaries)

    def stack(self, frame: Frame) -> dict[str, Array]:
        """Return the arrays that `apply` needs, so that the frame's reader can compute them.

        They may be views of the frame.
        """
        arrays = {f"{GIVEN}/{r}": _stack(frame, [r]) for r in _present(frame, self.given)}
        if len(_present(frame, self.records)) == len(self.records):
            arrays[NOW] = _stack(frame, self.records)
        return arrays

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame | Dropped:
        arrays = dict(frame.arrays)
        if not any(name.startswith(STACKED) for name in arrays):  # else its reader has done this
            inspected = self.inspect(frame)
            if isinstance(inspected, Dropped):
                return inspected
            frame = inspected
            made = self.stack(frame).items()
            kept = {name: a if _is_own(a) else scratch.copy(a) for name, a in made}
            arrays = {**frame.arrays, **kept}
        given = {}
        for record in self.given:
            if f"{GIVEN}/{record}" in arrays:
                given[record] = arrays.pop(f"{GIVEN}/{record}")
        window = self.windows.add(frame, arrays.pop(NOW, None), given)
        if isinstance(window, Dropped):
            return window
        inputs = window[: self.history]
        steps = window[self.history :]
        newest = steps[-1]
        arrays |= _input_and_target(inputs, steps)
        if inputs and inputs[-1].positions is not None:
            arrays[POSITIONS] = inputs[-1].positions
        targets = Targets(
            times_s=tuple(output.at.time_s for output in steps),
            parameters=tuple(output.parameters for output in steps),
            first_given=self.history * len(newest.values),
            start_s=inputs[-1].at.time_s if inputs else np.nan,
            start_parameters=inputs[-1].parameters if inputs else {},
        )
        frame = meshes.with_origin(frame, self.records, [INPUT, TARGET])
        return replace(frame, arrays=arrays, targets=targets, parameters=newest.parameters)

    def _require_fixed_mesh(self, frame: Frame) -> None:
        """All steps of a sample get the same positions."""
        checksum = zlib.crc32(np.ascontiguousarray(frame.arrays[POSITIONS]).data)
        simulation = frame.stream, frame.member and frame.member.index, frame.connectivity
        if self._meshes.setdefault(simulation, checksum) != checksum:
            raise ConfigError(
                f"The mesh has moved by iteration {frame.iteration}, but NextStep's unroll and "
                "validation_unroll need a fixed one. Remove them."
            )

    @cached_property
    def _meshes(self) -> dict[object, int]:
        return {}


def _input_and_target(inputs: Sequence[Output], steps: Sequence[Output]) -> dict[str, Array]:
    """Join the outputs of a time window into the arrays of `workflow.data.windows.steps`."""
    newest = steps[-1]
    grid = newest.values.shape[1:]
    given = [array for output in steps for array in output.given]
    if any(array.shape[1:] != grid for array in given):
        raise ConfigError(
            f"Channels must share a grid, but the given fields have shapes "
            f"{[array.shape[1:] for array in newest.given]} and the others {grid}. Choose "
            "records of one shape, or put transforms.fields:Crop first."
        )
    joined = stored.concatenate([*(output.values for output in inputs), *given])
    if len(steps) == 1:
        return {INPUT: joined, TARGET: newest.values}
    return {INPUT: joined, TARGET: stored.stack([output.values for output in steps])}


@dataclass(frozen=True, kw_only=True)
class Parameters(_FieldStage):
    """Give the simulation's parameters and time to the model, as a vector or constant channels.

    Attributes:
        names: The prescribed numbers, in order. They may be numeric arguments of the producer.
            After `NextStep`, the model gets them for each step as it does `given` fields, and
            "interval_s" is the time since the previous frame. By default, all of the ensemble and
            all that the simulation writes, in alphabetical order. None of these may change during
            a step.
        time: Append the frame's time [s]. After `NextStep`, it is that of each target.
        name: Name of the output vector.
        append_to: Append one constant channel per value to this array, instead of making a vector.
        float64: Do not round appended parameters to the type of that array. This doubles its size.
            A run sets it for an ensemble whose members float32 cannot tell apart.
    """

    keeps_references = True

    names: tuple[str, ...] | None = None
    time: bool = False
    name: str = INPUT
    append_to: str | None = None
    float64: bool = False

    def __post_init__(self) -> None:
        if self.append_to is not None and self.name != INPUT:
            raise ConfigError("Parameters takes either 'name' or 'append_to', not both.")

    def takes(self) -> Mapping[str, None]:
        return {} if self.append_to is None else {self.append_to: None}

    def makes(self) -> Mapping[str, None]:
        return {self.name: None} if self.append_to is None else {}

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        targets = frame.targets or Targets((frame.time_s,), (frame.parameters,), 0)
        if self.names is None and self.name != TARGET:
            _require_constant_parameters(targets)
        if len(targets.times_s) == 1:  # a transform may have changed them since the window
            targets = targets._replace(times_s=(frame.time_s,), parameters=(frame.parameters,))
        known = _with_intervals(targets) if INTERVAL in (self.names or ()) else targets.parameters
        steps = list(map(self._values, known, targets.times_s))  # each (values,)
        unrolled = len(steps) > 1
        if self.append_to is None:
            return _with(frame, {self.name: np.stack(steps) if unrolled else steps[0]})
        if unrolled and self.append_to != INPUT:
            raise ConfigError(f"With unroll, Parameters can be appended only to '{INPUT}'.")
        array = frame.arrays[self.append_to]
        interval_s = np.fmax(targets.times_s[0] - targets.start_s, frame.dt_s)
        if array.dtype == np.float32 and self._may_round(steps[-1], interval_s):
            steps = [values.astype(np.float32) for values in steps]
        first_given = targets.first_given if unrolled else len(array)
        return _with(frame, {self.append_to: _with_constants(array, first_given, steps)})

    def describe_arrays(self, source: DataContract) -> Mapping[str, ArrayMeaning]:
        names = source.parameters if self.names is None else self.names
        own = (*map(Channel, names), *[TIME] * self.time)
        earlier = source.channels(self.takes())
        return {self.append_to or self.name: ArrayMeaning(earlier + own)}

    def with_names(self, trained: Sequence[str]) -> Parameters:
        """Return the stage that takes a trained model's parameters, whichever others there are."""
        names = tuple(trained) if self.names is None else self.names
        return replace(self, names=names, float64=True)  # its samples are not stored

    def for_ranges(self, ranges: Mapping[str, tuple[float, float]]) -> Parameters:
        """Return the stage for an ensemble with these lowest and highest parameters."""
        used = [ends for name, ends in ranges.items() if self.names is None or name in self.names]
        narrow = any(0 < high - low < NARROW_RANGE * abs(high) for low, high in used)
        return replace(self, float64=True) if narrow and self.append_to else self

    def _may_round(self, values: Array, interval_s: float) -> bool:
        """Return whether to append values as float32. Warn if that makes different ones equal."""
        least, most = meshes.SINGLE_RANGE
        if self.float64 or not all(least < abs(value) < most for value in values if value):
            return False
        if self.time and interval_s < NARROW_RANGE * abs(values[-1]):
            return False
        for i, value in enumerate(values.tolist()):
            first = self._first_values.setdefault(i, value)
            if value != first and np.float32(value) == np.float32(first):
                self._first_values[i] = np.nan  # warn once
                log.warning("Parameters: %r and %r are equal in float32. %s", first, value, EXACT)
        return True

    @cached_property
    def _first_values(self) -> dict[int, float]:
        return {}

    def _values(self, known: Mapping[str, float], time_s: float) -> Array:
        names = sorted(known) if self.names is None else self.names
        for name in names:
            if name not in known:
                hint = suggest_name(name, known) if known else " It has none."
                raise ConfigError(
                    f"Parameters: the source has no parameter '{name}'.{hint} {SOURCES}"
                )
        values = np.array([known[name] for name in names] + [time_s] * self.time, np.float64)
        if not values.size:
            raise ConfigError(f"Parameters has no values. Set names, or time: true. {SOURCES}")
        return meshes.narrowed([(values, 1.0)])


def _require_constant_parameters(targets: Targets) -> None:
    """A number that changes may be a result of the step, which would give the model its answer."""
    for name, before in targets.start_parameters.items():
        if any(later.get(name, before) != before for later in targets.parameters):
            raise ConfigError(
                f"Parameters: '{name}' changes during the simulation, so it may be a result that "
                "is unknown before a step. List in 'names' only the numbers that are prescribed, "
                "such as coefficients or a forcing."
            )


def _with_intervals(targets: Targets) -> Sequence[Mapping[str, float]]:
    """Return each target's parameters and interval. float32 removes the noise of subtraction."""
    if np.isnan(targets.start_s):
        return targets.parameters
    intervals = np.diff([targets.start_s, *targets.times_s]).astype(np.float32).tolist()
    pairs = zip(intervals, targets.parameters, strict=True)
    return [{INTERVAL: interval, **parameters} for interval, parameters in pairs]


def _with_constants(array: Array, first_given: int, steps: Sequence[Array]) -> Array:
    """Insert each step's values as constant channels, after that step's given channels.

    Args:
        array: (channels, *grid). From `first_given` on, the steps have equally many channels.
        first_given: The number of channels that belong to no step.
        steps: A vector of values per step.
    """
    per_step = (len(array) - first_given) // len(steps)
    parts = [channel_range(array, 0, first_given)]
    constants: dict[bytes, Any] = {}  # steps with equal values share their channels
    for i, values in enumerate(steps):
        key = values.tobytes()
        if key not in constants:
            shape = len(values), *array.shape[1:]
            channels = scratch.empty(shape, values.dtype, like=stored.local_values(array))
            channels.T[...] = values
            constants[key] = stored.in_memory(channels) if stored.is_stored(array) else channels
        first = first_given + i * per_step
        parts += [channel_range(array, first, first + per_step), constants[key]]
    return stored.concatenate([part for part in parts if len(part)])


@dataclass(frozen=True, kw_only=True)
class Mask(_FieldStage):
    """Choose which cells are invalid, besides those that are NaN. It must be the first transform.

    Attributes:
        fill_value: A value that marks invalid cells in all fields, as the simulation stores it.
        detect: Also recognise other fill values, absurd values and simulations that blow up, as a
            chain without this transform does.
    """

    fill_value: float | None = None
    detect: bool = True

    def check_place(self, chain: Sequence[Transform]) -> None:
        for stage in chain[: chain.index(self)]:
            if isinstance(stage, Channels | NextStep | Coarsen):
                raise ConfigError(f"Mask must come before {type(stage).__name__}.")

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        paths = meshes.on_grid(frame) | meshes.beside_grid(frame)
        return inspect_fields(frame, paths, fill_value=self.fill_value, detect=self.detect)


@dataclass(frozen=True, kw_only=True)
class Assemble(_FieldStage):
    """Read the whole domain as one box, however the writer divides it."""

    def defaults(self, chain: Sequence[Transform]) -> dict[str, Any]:
        return {"source.tiles": {"x": 1}}

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        box = frame.box
        if box.domain is not None and box.extent != box.domain.shape:
            raise ConfigError(
                f"Assemble got {box.extent} of the domain's {box.domain.shape} cells. Remove "
                "source.tiles, which divides the domain. To train on tiles, remove Assemble "
                "instead, and put transforms.fields:Patch into replay.augment."
            )
        return frame


@dataclass(frozen=True, kw_only=True)
class Crop(_FieldStage):
    """Keep a fixed part of each box.

    Attributes:
        region: One half-open (start, stop) in cells per axis. As in a Python slice, negative values
            count from the end, and None is the edge.
    """

    region: tuple[tuple[int | None, int | None], ...]

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        region = _per_axis(self, "region", frame)

        def crop(array: Array) -> Array:
            grid = array.shape[-len(region) :]
            for ends, cells in zip(region, grid, strict=True):
                if any(abs(end or 0) > cells for end in ends) or not range(cells)[slice(*ends)]:
                    raise ConfigError(f"Crop.region {region} is empty or exceeds the grid {grid}.")
            return cells_of(array, [slice(*ends) for ends in region])

        return _map_fields(frame, crop)

    def resample_axes(self, vectors: Sequence[Array]) -> list[Array]:
        return [vector[slice(*ends)] for vector, ends in zip(vectors, self.region, strict=False)]


@dataclass(frozen=True, kw_only=True)
class Patch(_FieldStage):
    """Keep one randomly placed patch per sample, the same in all of its fields.

    In `replay.augment`, each use of a sample gets another patch.

    Attributes:
        size: Cells along every axis, or along each. If the fields lie on several grids, each a
            whole multiple of the coarsest, these are cells of the finest.
    """

    augments = True

    size: int | tuple[int, ...]

    def __post_init__(self) -> None:
        _check_positive(self, "size")

    def check_place(self, chain: Sequence[Transform]) -> None:
        if any(isinstance(stage, NextStep) for stage in chain[chain.index(self) :]):
            raise ConfigError(
                "Patch must come after NextStep, or input and target would show different places."
            )

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        grid, size = self._layout(frame)
        corner = self._corner(np.array(grid), np.array(size), rng)
        return self._cut(frame, grid, [*map(np.arange, corner, corner + size)])

    def _layout(self, frame: Frame) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Return the coarsest grid of the fields, and the size in its cells."""
        size = _per_axis(self, "size", frame)
        fields = meshes.on_grid(frame) | meshes.beside_grid(frame)
        shapes = {name: array.shape[-len(size) :] for name, array in fields.items()}
        finest = max(shapes.values(), key=math.prod, default=())
        for name in meshes.beside_grid(frame):
            axes = len(frame.dimensions[name.partition("/")[0]])
            if axes != len(size) or not locality.coarsest_grid([shapes[name], finest]):
                raise ConfigError(
                    f"Patch cannot tell which part of '{name}' belongs to a patch, because it is "
                    "not on the grid or on a coarser one. Cut the arrays in a transform of your "
                    "own."
                )
        grids = sorted({*shapes.values()})
        grid = locality.coarsest_grid(grids) if grids else None
        if grid is None or np.greater(size, finest).any():
            raise ConfigError(
                f"Patch needs fields on one grid of at least {size}, or on whole multiples of one, "
                f"got {grids}."
            )
        factors = np.floor_divide(finest, grid)
        if np.mod(size, factors).any():
            raise ConfigError(
                f"Patch.size {size} must be a multiple of {(*factors.tolist(),)}, by which the "
                f"grid {finest} is finer than {grid}."
            )
        return grid, tuple((size // factors).tolist())

    def _cut(self, frame: Frame, grid: Sequence[int], cells: Sequence[Array]) -> Frame:
        """Keep some cells along each axis of the coarsest grid."""
        fields = meshes.on_grid(frame) | meshes.beside_grid(frame)
        where = partial(locality.index_of, cells, grid)
        return _with(frame, {n: deferred_cells(a, where(a.shape)[1:]) for n, a in fields.items()})

    def _corner(self, grid: Array, size: Array, rng: np.random.Generator) -> Array:
        return np.asarray(rng.integers(grid - size + 1))

    def for_each_use(self) -> Patch:
        return _EvenPatch(size=self.size) if type(self) is Patch else self


class _EvenPatch(Patch):
    """Moves a patch that overhangs the grid back inside, so that the edges are not seen less."""

    keeps_references = True

    def _corner(self, grid: Array, size: Array, rng: np.random.Generator) -> Array:
        return np.asarray(rng.integers(1 - size, grid).clip(0, grid - size))


@dataclass(frozen=True, kw_only=True)
class Coarsen(_FieldStage):
    """Reduce the resolution.

    Attributes:
        factor: Fine cells per coarse cell along every axis, or along each. It must divide the grid.
        method: Take the "mean" of the valid cells of each block, or its "first" cell.
    """

    factor: int | tuple[int, ...]
    method: Literal["mean", "first"] = "mean"

    def __post_init__(self) -> None:
        _check_positive(self, "factor")
        if self.method not in ("mean", "first"):
            raise ConfigError(f"Coarsen.method must be 'mean' or 'first', got {self.method!r}.")

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        factor = _per_axis(self, "factor", frame)

        def coarsen(array: Array) -> Array:
            leading = array.shape[: -len(factor)]
            grid = array.shape[-len(factor) :]
            if np.mod(grid, factor).any():
                raise ConfigError(
                    f"Coarsen.factor {factor} does not divide the grid {grid}. Choose another "
                    "factor, or put transforms.fields:Crop first."
                )
            if self.method == "first":
                return cells_of(array, [slice(None, None, f) for f in factor])
            blocks = [n for cells, f in zip(grid, factor, strict=True) for n in (cells // f, f)]
            within = tuple(range(-1, -len(blocks), -2))
            cells = array.reshape(*leading, *blocks)
            mean = np.asarray(cells.mean(axis=within))
            if not np.isnan(mean).any():
                return mean
            valid = (~np.isnan(cells)).sum(axis=within).astype(mean.real.dtype)
            return np.asarray(np.nansum(cells, axis=within) / np.where(valid, valid, np.nan))

        if not frame.summaries:  # a mean would hide fill values and outliers
            frame = inspect_fields(frame, meshes.on_grid(frame))
        return _map_fields(frame, coarsen)

    def resample_axes(self, vectors: Sequence[Array]) -> list[Array]:
        factors = np.broadcast_to(self.factor, len(vectors))
        pairs = zip(vectors, factors, strict=True)
        return [np.add.reduceat(vector, range(0, len(vector), f)) for vector, f in pairs]


def autoregressive_stage(chain: Sequence[Transform]) -> NextStep | None:
    """Return the chain's `NextStep`, unless a later stage may change what its arrays mean."""
    for stage in reversed(chain):
        if isinstance(stage, NextStep):
            return stage if stage.history else None
        augments = abilities.augments(stage)
        if augments is None:  # a random stage that adds no array is taken to augment
            augments = supports(stage, DeclaresDraws) and stage.draws and not stage.makes()
        if not (augments or isinstance(stage, _FieldStage)):
            break
    return None


def _present(frame: Frame, records: Sequence[str]) -> list[str]:
    return [r for r in records if any(f"{path}/".startswith(f"{r}/") for path in frame.arrays)]


def _inspected(stage: object, frame: Frame, records: Sequence[str]) -> Frame | Dropped:
    """Return the frame with the records' invalid cells masked, unless one of them is unusable.

    A level or a part of the domain may lack valid cells, but a whole field may not.
    """
    frame = inspect_fields(frame, meshes.components(frame, records))
    drop = partial(Dropped, key=frame.key, by=type(stage).__name__, kind="non_finite")
    for record in records:
        paths = meshes.components(frame, [record])
        if not is_part(frame.box) and lacks_valid_cells(frame, paths):
            return drop(reason=f"non-finite: '{record}' has no valid cell")
        for path in paths:
            field = frame.summaries[path]
            if max(abs(field.low), abs(field.high)) >= MAX_VALUE:
                return drop(reason=f"non-finite: '{path}' has values beyond {MAX_VALUE:g}")
    return frame


def _is_own(array: Array) -> bool:
    """Return whether keeping an array keeps no larger one alive."""
    return array.flags.owndata or scratch.fills_file(array)


def _stack(frame: Frame, records: Sequence[str]) -> Array:
    """Return the channels of the records. They may be a view of the frame."""
    return meshes.narrowed(meshes.parts(frame, records))


def _with(frame: Frame, arrays: Mapping[str, Array]) -> Frame:
    return replace(frame, arrays={**frame.arrays, **arrays})


def _map_fields(frame: Frame, change: Callable[[Array], Array]) -> Frame:
    fields = meshes.on_grid(frame)
    if not fields and (beside := meshes.beside_grid(frame)):
        raise ConfigError(
            f"Crop and Coarsen change only the fields on the grid, and '{min(beside)}' has another "
            "shape than the largest field. Change it in a transform of your own."
        )
    return _with(frame, {name: change(array) for name, array in fields.items()})


def _per_axis(stage: object, name: str, frame: Frame) -> tuple[Any, ...]:
    value = getattr(stage, name)
    axes = frame.box.axes[::-1]
    values = (value,) * len(axes) if isinstance(value, int) else tuple(value)
    if not axes or len(values) != len(axes):
        raise ConfigError(
            f"{type(stage).__name__}.{name} needs one entry per axis of the grid "
            f"({', '.join(axes) or 'the source has no grid'}), got {value}."
        )
    return values


def _check_positive(stage: object, *names: str) -> None:
    at_most(stage, MAX_SIZE, *names)
    for name in names:
        value = getattr(stage, name)
        if value is not None and np.less(value, 1).any():
            raise ConfigError(f"{type(stage).__name__}.{name} must be at least 1, got {value}.")


def _check_records(stage: object, records: Sequence[str]) -> None:
    overlaps = sum(f"{a}/".startswith(f"{b}/") for a in records for b in records) > len(records)
    if isinstance(records, str) or not records or overlaps:
        raise ConfigError(
            f"{type(stage).__name__} needs a list of one or more records, each named once, got "
            f"{records!r}."
        )

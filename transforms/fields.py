"""Transforms for meshes in one to three dimensions.

Their arrays have shape (channels, *grid) and SI units. The grid is in array order, (z, y, x), and
so are all per-axis settings. Stages that change the grid apply to every field of the frame, before
or after its channels are stacked.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Literal

import numpy as np

from transforms import meshes
from workflow import stored
from workflow.errors import ConfigError
from workflow.plugins import MAX_REPEATS, MAX_SIZE, at_most, suggest_name
from workflow.protocols import Transform
from workflow.types import Array, Dropped, Frame
from workflow.windows import GIVEN, NOW, TimeWindows

INPUT, TARGET = "input", "target"
VALIDATE_EVERY = 6  # outputs per input frame, so that at least two thirds of all windows train


class _FieldStage:
    reads_only_needs = True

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
        records: Records ("E"), components ("E/x") or outputs of earlier stages, in channel order.
        name: Name of the output array, (channels, *grid).
    """

    records: tuple[str, ...]
    name: str = TARGET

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

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        return _with(frame, {self.name: meshes.stack(frame, self.records)})


@dataclass(frozen=True, kw_only=True)
class NextStep(_FieldStage):
    """Pair the fields of earlier outputs ("input") with the current ones ("target").

    A window never spans a gap, a restart or two ensemble members, and no training window contains a
    held-out frame. A frame that completes no window is dropped, with the reason.

    Attributes:
        records: The fields to predict; see `Channels`.
        history: Number of input frames. Their channels are concatenated, oldest first.
        stride: Number of outputs from one frame of a window to the next.
        period: Iterations between outputs. By default it is inferred, which costs the first pair
            unless it is 1. In an ensemble it is always inferred, for each member.
        given: Fields that are not predicted, such as coefficients or forcing. Their values at the
            target's time are appended to the input.
    """

    records: tuple[str, ...]
    history: int = 1
    stride: int = 1
    period: int | None = None
    given: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        _check_records(self, self.records)
        _check_records(self, self.needs())
        _check_positive(self, "history", "stride", "period")
        at_most(self, MAX_REPEATS, "history", "stride")

    @cached_property
    def windows(self) -> TimeWindows:
        return TimeWindows(length=self.history + 1, stride=self.stride, period=self.period)

    def needs(self) -> tuple[str, ...]:
        return (*self.records, *self.given)

    def makes(self) -> Mapping[str, None]:
        return {INPUT: None, TARGET: None}

    def units(self) -> Mapping[str, str]:
        return dict.fromkeys(self.makes(), f"{', '.join(self.records)} in SI units")

    def defaults(self, chain: Sequence[Transform]) -> dict[str, Any]:
        return {**super().defaults(chain), "held_out.every": VALIDATE_EVERY * self.history}

    def channel_names(self, frame: Frame) -> list[str]:
        return meshes.channel_names(frame, self.records)

    def stack(self, frame: Frame) -> dict[str, Array]:
        """Return the arrays that `apply` needs, so that the frame's reader can compute them."""
        now = meshes.stack(frame, self.records)
        if not self.given:
            return {NOW: now}
        return {NOW: now, GIVEN: meshes.stack(frame, self.needs())[len(now) :]}

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame | Dropped:
        arrays = {**frame.arrays, **({} if NOW in frame.arrays else self.stack(frame))}
        now, given = arrays.pop(NOW), [arrays.pop(GIVEN)] if self.given else []
        window = self.windows.add(frame, now)
        if isinstance(window, str):
            return Dropped(key=frame.key, by="NextStep", reason=window)
        earlier = stored.concatenate([*window[:-1], *given])
        return replace(frame, arrays={**arrays, INPUT: earlier, TARGET: now})


@dataclass(frozen=True, kw_only=True)
class Parameters(_FieldStage):
    """Give the simulation's parameters and time to the model, as a vector or constant channels.

    Attributes:
        names: The parameters, in order. By default all of them, in alphabetical order.
        time: Append the frame's time [s]. After `NextStep`, this is the time of the target.
        name: Name of the output vector.
        append_to: Append one constant channel per value to this array, instead of making a vector.
    """

    names: tuple[str, ...] | None = None
    time: bool = False
    name: str = INPUT
    append_to: str | None = None

    def __post_init__(self) -> None:
        if self.append_to is not None and self.name != INPUT:
            raise ConfigError("Parameters takes either 'name' or 'append_to', not both.")

    def takes(self) -> Mapping[str, None]:
        return {} if self.append_to is None else {self.append_to: None}

    def makes(self) -> Mapping[str, None]:
        return {self.name: None} if self.append_to is None else {}

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        known = frame.parameters
        names = sorted(known) if self.names is None else self.names
        for name in names:
            if name not in known:
                hint = suggest_name(name, known) if known else " It has none."
                raise ConfigError(f"Parameters: the source has no parameter '{name}'.{hint}")
        values = np.array([known[name] for name in names] + [frame.time_s] * self.time, np.float32)
        if not values.size:
            raise ConfigError(
                "Parameters has no values. Have the simulation write parameters, or set time: true."
            )
        if self.append_to is None:
            return _with(frame, {self.name: values})
        array = frame.arrays[self.append_to]
        constant = np.multiply.outer(values, np.ones(array.shape[1:], np.float32))
        return _with(frame, {self.append_to: np.concatenate([array, constant])})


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
                "source.tiles, which divides the domain."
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
            return _cells(array, [slice(*ends) for ends in region])

        return _map_fields(frame, crop)


@dataclass(frozen=True, kw_only=True)
class Patch(_FieldStage):
    """Keep one randomly placed patch per sample, the same in all of its fields.

    Attributes:
        size: Cells along every axis, or along each.
    """

    size: int | tuple[int, ...]

    def __post_init__(self) -> None:
        _check_positive(self, "size")

    def check_place(self, chain: Sequence[Transform]) -> None:
        if any(isinstance(stage, NextStep) for stage in chain[chain.index(self) :]):
            raise ConfigError(
                "Patch must come after NextStep, or input and target would show different places."
            )

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        size = _per_axis(self, "size", frame)
        grids = sorted({array.shape[-len(size) :] for array in meshes.on_grid(frame).values()})
        if len(grids) != 1 or np.greater(size, grids[0]).any():
            raise ConfigError(f"Patch needs fields on one grid of at least {size}, got {grids}.")
        corner = rng.integers(np.subtract(grids[0], size) + 1)
        where = [slice(start, start + cells) for start, cells in zip(corner, size, strict=True)]
        return _map_fields(frame, lambda array: _cells(array, where))


@dataclass(frozen=True, kw_only=True)
class Coarsen(_FieldStage):
    """Reduce the resolution.

    Attributes:
        factor: Fine cells per coarse cell along every axis, or along each. It must divide the grid.
        method: Take the "mean" of each block of cells, or its "first" cell.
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
            leading, grid = array.shape[: -len(factor)], array.shape[-len(factor) :]
            if np.mod(grid, factor).any():
                raise ConfigError(
                    f"Coarsen.factor {factor} does not divide the grid {grid}. Choose another "
                    "factor, or put transforms.fields:Crop first."
                )
            if self.method == "first":
                return _cells(array, [slice(None, None, f) for f in factor])
            blocks = [n for cells, f in zip(grid, factor, strict=True) for n in (cells // f, f)]
            within = tuple(range(-1, -len(blocks), -2))
            return np.asarray(array.reshape(*leading, *blocks).mean(axis=within))

        return _map_fields(frame, coarsen)


def autoregressive_stage(chain: Sequence[Transform]) -> NextStep | None:
    """Return the chain's `NextStep`, unless a later stage may change what its arrays mean."""
    for stage in reversed(chain):
        if isinstance(stage, NextStep):
            return stage
        if not isinstance(stage, _FieldStage):
            break
    return None


def _with(frame: Frame, arrays: Mapping[str, Array]) -> Frame:
    return replace(frame, arrays={**frame.arrays, **arrays})


def _cells(array: Array, where: list[slice]) -> Array:
    index = [slice(None)] * (array.ndim - len(where)) + where
    return array[tuple(index)]


def _map_fields(frame: Frame, change: Callable[[Array], Array]) -> Frame:
    return _with(frame, {name: change(array) for name, array in meshes.on_grid(frame).items()})


def _per_axis(stage: object, name: str, frame: Frame) -> tuple[Any, ...]:
    value, axes = getattr(stage, name), frame.box.axes[::-1]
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

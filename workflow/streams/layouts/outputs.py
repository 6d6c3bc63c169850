"""Find the outputs in a store, and read the step, time and parameters of each."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

import numpy as np

from workflow.data.abilities.transform_abilities import supports
from workflow.data.plugins import suggest_name
from workflow.data.types import Array, Dimension
from workflow.errors import INIT_ADVICE, DataError
from workflow.streams.files.names import natural_order
from workflow.streams.layouts.decoding import Decoder, coordinate_decoder
from workflow.streams.layouts.dimensions import (
    Labels,
    as_labels,
    with_known_axes,
    with_known_components,
)
from workflow.streams.layouts.spec import PLACEHOLDER, ArraySpec, SourceLayout
from workflow.streams.layouts.store import ArrayInfo, HasTexts, Store, whole
from workflow.streams.layouts.times import in_seconds, reference_date, seconds_after
from workflow.streams.layouts.view import ArrayView

GLIMPSE = 32  # cells along each axis
PATTERNS = {"trajectory": r"[^/]+", "step": r"\d+", "time": r"-?\d+(?:[._]\d+)?(?:[eE][-+]?\d+)?"}


@dataclass(frozen=True, kw_only=True)
class Segment:
    """Consecutive outputs that differ only in their index along the time axis.

    Attributes:
        member: The number of their trajectory within the store; 0 if it has only one.
        names: The text of each placeholder.
        trajectory: The index along the trajectory axis.
        times: The indices along the time axis. Without one, the position of `names` in time.
    """

    member: int = 0
    names: Mapping[str, str] = field(default_factory=dict)
    trajectory: int = 0
    times: range = range(1)


class Outputs:
    """The outputs in one store. Small arrays and attributes are read once for all of them.

    Fields are read in the order of their `known` dimensions, to which their first output adds.
    """

    def __init__(
        self,
        store: Store,
        layout: SourceLayout,
        known: dict[str, tuple[Dimension, ...]] | None = None,
    ) -> None:
        self.store, self.layout = store, layout
        self.known = {} if known is None else known
        self._keys = {id(spec): key for key, spec in layout.fields.items()}
        self._labels_in = lru_cache(maxsize=64)(lambda name: _labels(store, name))
        self.attributes_of = lru_cache(maxsize=256)(store.attributes_of)
        self.decoder_of = lru_cache(maxsize=64)(lambda n: coordinate_decoder(self.attributes_of(n)))
        self.small = lru_cache(maxsize=64)(lambda name: _small(store, name))
        self.date_of = lru_cache(maxsize=64)(lambda n: reference_date(self.attributes_of(n)))
        self.shift_of = lru_cache(maxsize=64)(lambda d, n: seconds_after(d, self.attributes_of(n)))
        self.has_time = layout.has_axis("time")
        self._trajectories: int | None = None  # the length of that axis, known after `segments`

    def segments(self) -> list[Segment]:
        """List the outputs, trajectory by trajectory.

        Raises:
            DataError: The arrays do not match the layout.
        """
        segments: list[Segment] = []
        members = 0
        for groups in self._placeholders():
            for spec in () if segments else self.layout.arrays():
                self.view(spec, groups[0])  # wrong axes explain most other mismatches
            count = self._trajectories = self._length("trajectory", groups[0])
            for trajectory in range(1 if count is None else count):
                for position, names in enumerate(groups):
                    times = range(position, position + 1)
                    if self.has_time:
                        times = range(self._written(names, trajectory))
                    segments.append(
                        Segment(member=members, names=names, trajectory=trajectory, times=times)
                    )
                members += 1
        return segments

    def has_data(self) -> bool:
        """Return whether the store has any field or record that is not static."""
        specs = [s for s in self.layout.arrays() if not s.static] or list(self.layout.arrays())
        if self.layout.placeholders:
            return bool(self._placeholders())
        return any(self.store.info(spec.array) for spec in specs)

    def has_static(self) -> bool:
        """Return whether the store has any static field or record."""
        return any(self.store.info(spec.array) for spec in self.layout.arrays() if spec.static)

    def _placeholders(self) -> list[list[dict[str, str]]]:
        """Return the texts of the placeholders for each trajectory, in the order of time."""
        if not (keys := self.layout.placeholders):
            return [[{}]]
        found: dict[str, dict[str, dict[str, str]]] = {}
        names = self.store.names()
        for template in {spec.array for spec in self.layout.arrays()}:
            if set(PLACEHOLDER.findall(template)) == keys:
                matches = [*filter(None, map(_pattern(template).fullmatch, names))]
                if not matches:  # the members of a compound type are not listed
                    owners = map(_pattern(template.rpartition("/")[0]).fullmatch, names)
                    matches = [
                        m for m in owners if m and self.store.info(expand(template, m.groupdict()))
                    ]
                for match in matches:
                    texts = match.groupdict()
                    at = texts.get("step") or texts.get("time") or "0"
                    found.setdefault(texts.get("trajectory", ""), {})[at] = texts
        return [
            [found[name][at] for at in sorted(found[name], key=_number)]
            for name in sorted(found, key=natural_order)
        ]

    def _length(self, axis: str, names: Mapping[str, str]) -> int | None:
        """Return the common length of an axis, or None if no array has it."""
        views = (self.view(s, names) for s in self.layout.arrays() if axis in s.axes)
        lengths = {view.name: view.lengths[axis] for view in views if view}
        if not lengths:
            return None
        # A writer extends its arrays one after the other.
        if max(lengths.values()) - min(lengths.values()) > (axis == "time"):
            listed = ", ".join(f"{name} has {n}" for name, n in lengths.items())
            raise DataError(f"The arrays differ in the length of their {axis} axis: {listed}.")
        return min(lengths.values())

    def _written(self, names: Mapping[str, str], trajectory: int) -> int:
        """Return the length of the time axis, without space that is reserved for later outputs."""
        count = self._length("time", names) or 0
        name = expand(self.layout.time or self.layout.step or "", names)
        if not name or (times := self.small(name)) is None or not times.ndim:
            return count
        times = self.of_trajectory(times, trajectory)
        if not -1 <= len(times) - count <= 1 and count:
            raise DataError(
                f"{name} has {len(times)} values, but the axis that source.layout calls time has "
                f"{count}. Check the order of the axes."
            )
        times = self.decoder_of(name)(times[:count])
        known = np.flatnonzero(np.isfinite(times) & (times != 0))
        last = int(known[-1]) if known.size else -1
        ends_at_zero = (last < 0 or times[last] < 0) and last + 1 < len(times)
        return last + 1 + bool(ends_at_zero and times[last + 1] == 0)

    def of_trajectory(self, values: Array, trajectory: int) -> Array:
        """Return one trajectory's steps or times from a vector, a column or a row for each."""
        if values.ndim != 2:
            return values
        is_column = values.shape[1] == 1 and len(values) != self._trajectories
        chosen: Array = values[:, 0] if is_column else values[min(trajectory, len(values) - 1)]
        return chosen

    def view(self, spec: ArraySpec, names: Mapping[str, str]) -> ArrayView | None:
        """Return a declared array, or None if the store lacks it."""
        name = expand(spec.array, names)
        info = self.store.info(name)
        if info is None:
            return None
        if info.dimensions and (known := self.known.get(self._keys.get(id(spec), ""))):
            spec = with_known_axes(spec, info, known)
            spec = with_known_components(spec, self.labels(spec, info), known)
        return ArrayView(name, spec, info, self.attributes_of(name))

    def labels(self, spec: ArraySpec, info: ArrayInfo) -> Labels:
        """Return the coordinates of an array's only component axis, if the file has them."""
        if spec.axes.count("component") != 1 or len(info.scales) != len(spec.axes):
            return ()
        axis = spec.axes.index("component")
        labels = self._labels_in(info.scales[axis]) if info.scales[axis] else ()
        return labels if len(labels) == info.shape[axis] else ()

    def nothing_declared(self) -> DataError:
        """Return the error for a store that fails `has_data`."""
        first = min(self.layout.arrays(), key=lambda spec: spec.static)
        return self.missing("fields" if self.layout.fields else "points", first.array)

    def missing(self, key: str, name: str) -> DataError:
        """Return the error for an absent array that the layout names under `key`."""
        there = [other for other in list(self.store.names())[:200] if self.store.info(other)]
        hint = suggest_name(name, there) if there else " It has no arrays."
        return DataError(f"source.layout.{key}: the data has no '{name}'.{hint} {INIT_ADVICE}")


class Output:
    """One time of one trajectory. `where` is its (start, count) along these two axes."""

    def __init__(self, outputs: Outputs, segment: Segment, time: int) -> None:
        self.outputs, self.store, self.layout = outputs, outputs.store, outputs.layout
        self.names = segment.names
        self.index = {"trajectory": segment.trajectory, "time": time}
        self.where = {"trajectory": (segment.trajectory, 1), "time": (time, 1)}

    def view(self, spec: ArraySpec) -> ArrayView | None:
        """Return a declared array, or None if this output lacks it."""
        return self.outputs.view(spec, self.names)

    def small(self, template: str) -> Array | None:
        """Return a whole array or numeric attribute as stored, or None if there is none."""
        return self.outputs.small(expand(template, self.names))

    def required(self, key: str, template: str) -> Array:
        """Like `small`, but raise DataError that names the layout's `key` if there is none."""
        if (values := self.small(template)) is None:
            raise self.outputs.missing(key, template)
        return values

    def decoded(self, template: str, stored: Array) -> Array:
        """Return values of an array unpacked, and with NaN for invalid ones."""
        return self.outputs.decoder_of(expand(template, self.names))(stored)

    def step(self) -> int | None:
        """Return the step number, or None if the layout or the data has none."""
        value = self._clock("step", self.layout.step, self.layout.step_interval)
        if value is None:
            return int(self.names["step"]) if "step" in self.names else None
        if not (value >= 0 and float(value) % 1 == 0):
            raise DataError(
                f"source.layout.step: '{self.layout.step}' is {value}, which is no step number. "
                "If it is the time, name it under 'time'."
            )
        return int(value)

    def time_s(self) -> float | None:
        """Return the time, in seconds if it has a unit; None if the layout or the data has none."""
        value = self._clock("time", self.layout.time, self.layout.time_interval)
        if value is None:
            return _number(self.names["time"]) if "time" in self.names else None
        name = expand(self.layout.time or "", self.names)
        time = float(self.outputs.decoder_of(name)(np.asarray(value)).real)
        time_s = in_seconds(time, self.outputs.attributes_of(name))
        if not math.isfinite(time_s):
            raise DataError(f"source.layout.time: '{self.layout.time}' is {time_s}.")
        return time_s

    def date(self) -> str:
        """Return the date from which `time_s` counts, or ""."""
        name = self.layout.time
        return self.outputs.date_of(expand(name, self.names)) if name else ""

    def seconds_after(self, date: str) -> float:
        """Return what must be added to `time_s` to count from another date."""
        name = self.layout.time
        return self.outputs.shift_of(date, expand(name, self.names)) if name and date else 0.0

    def glimpse(self) -> bytes:
        """Return some values from the middle of each array that changes."""
        views = (self.view(spec) for spec in self.layout.arrays() if not spec.static)
        requests = []
        for view in filter(None, views):
            middle = {axis: (n // 2, min(GLIMPSE, n - n // 2)) for axis, n in view.lengths.items()}
            requests.append((view.name, view.request(middle | self.where, view.components)))
        return b"".join(array.tobytes() for array in self.store.fetch(requests))

    def _clock(self, key: str, template: str | None, otherwise: float | None) -> Any:
        if template is None:
            return None
        if (values := self.small(template)) is None:
            if otherwise is None:
                raise self.outputs.missing(key, expand(template, self.names))
            return None
        if self.outputs.has_time or self.names.keys() & {"step", "time"}:
            values = self.outputs.of_trajectory(values, self.index["trajectory"])
            if values.size > 1 or self.outputs.has_time:
                if self.index["time"] >= values.size:
                    raise DataError(f"source.layout.{key}: '{template}' has too few values.")
                return values.ravel()[self.index["time"]]
        elif values.ndim == 1 and values.size > 1 and self.layout.has_axis("trajectory"):
            return values[min(self.index["trajectory"], len(values) - 1)]
        return _only_value(values, f"{key}: '{template}'")

    def parameters(self) -> dict[str, float]:
        """Return the declared parameters that this output has."""
        found = {}
        for key, spec in self.layout.parameters.items():
            if (values := self.small(spec.array)) is None:
                continue
            if spec.axes:
                index = tuple(
                    spec.components[0] if axis == "component" else self.index[axis]
                    for axis in spec.axes
                )
                if len(index) != values.ndim or np.greater_equal(index, values.shape).any():
                    raise DataError(
                        f"source.layout.parameters.{key}: '{spec.array}' has the shape "
                        f"{values.shape}, which lacks the index {index} of {', '.join(spec.axes)}."
                    )
                values = values[index]
            value = np.asarray(_only_value(values, f"parameters.{key}: '{spec.array}'"))
            attributes = self.outputs.attributes_of(expand(spec.array, self.names))
            found[key] = float(Decoder(attributes, spec.fill_value)(value).real)
        return found


def _only_value(values: Array, what: str) -> Any:
    """Return the value of a scalar, which each rank may have written."""
    flat = values.ravel()
    if not flat.size or (flat[1:] != flat[0]).any():
        raise DataError(f"source.layout.{what} must be one number, but has {flat.size} values.")
    return flat[0]


def _small(store: Store, name: str) -> Array | None:
    if info := store.info(name):
        return store.fetch([(name, whole(info.shape))])[0]
    owner, _, key = name.rpartition("/")
    value = store.attributes_of(owner).get(key)
    return value if isinstance(value, np.ndarray) else None


def _labels(store: Store, name: str) -> Labels:
    values = _small(store, name)
    if values is None and supports(store, HasTexts):
        values = store.texts(name)
    return () if values is None else as_labels(values)


def expand(template: str, names: Mapping[str, str]) -> str:
    """Replace the placeholders in the name of an array."""
    return PLACEHOLDER.sub(lambda m: names.get(m[1], m[0]), template) if names else template


def _number(text: str) -> float:
    return float(text.replace("_", "."))  # DOLFINx writes 0.25 as 0_25


def _pattern(template: str) -> re.Pattern[str]:
    parts = PLACEHOLDER.split(template)
    for i, part in enumerate(list(parts)):
        if i % 2 == 0:
            parts[i] = re.escape(part)
        elif part in PLACEHOLDER.split(template)[1:i:2]:
            parts[i] = f"(?P={part})"
        else:
            parts[i] = f"(?P<{part}>{PATTERNS[part]})"
    return re.compile("".join(parts))

"""The description of a model's data that checkpoints and exports keep.

Its format is in docs/development/formats.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any, NamedTuple

from workflow.errors import CheckpointError
from workflow.types import Dimension

KEY, VERSION = "contract", 4
ADDED = {  # since version 1
    "ranges": {},
    "edge_length": 0.0,
    "logarithmic": [],
    "region": [],
    "fixed_spacing": False,
    "date": "",
}
MAX_FILL_VALUES = 8
Interval = tuple[int, float]  # iterations and seconds
Region = tuple[tuple[float, float], ...]
Ranges = Mapping[str, tuple[float, float]]


class Quantity(NamedTuple):
    """One component of a record.

    Attributes:
        unit: As text; empty if it has none.
        scale: Its factor to SI units, unless the transforms apply that.
        channels: More than one for azimuthal modes and complex values; 0 if unknown.
    """

    unit: str
    scale: float | None = None
    channels: int = 0


class Channel(NamedTuple):
    """One channel of a field, column of a cloud or entry of a vector."""

    label: str
    unit: str = ""


TIME = Channel("time", "s")


class ArrayMeaning(NamedTuple):
    """An array's channels and, for a spectrum, the direction of its detector.

    For the output of a user's transform, the channels are those that it reads.
    """

    channels: tuple[Channel, ...]
    direction: tuple[float, ...] = ()


@dataclass(frozen=True, kw_only=True)
class DataContract:
    """What is known of some data. An empty value is unknown, and agrees with any other.

    Attributes:
        arrays: Those of a sample, for one model step.
        components: Those that the arrays are made from, by path.
        dimensions: Of each field among them, by record.
        fixed_spacing: Whether the model is known to hold only for their spacing. From version 4.
        date: From which times count, if they are dates. From version 4.
        directions: Of all the source's detectors.
        frequencies: Of their spectra [rad/s].
        interval: Between outputs: the exposure of a spectrum, or the spacing of a history.
        step: Between the outputs that time windows are made from.
        stride: How many of those intervals the model advances.
        parameters: Names of the simulation's parameters.
        ranges: Their lowest and highest values in the training data. Version 1 lacks them.
        logarithmic: Those that were drawn on a logarithmic scale. From version 3.
        varying: The parameters and given fields that change during a simulation.
        edge_length: The mean of the first mesh. Version 1 lacks it.
        region: The lowest and highest position along each axis, over all meshes. It is empty if
            the model sees only differences of positions. From version 3.
        masked: Whether any cell was invalid.
        fill_values: The values that marked invalid cells, in SI units.
    """

    arrays: Mapping[str, ArrayMeaning] = field(default_factory=dict)
    components: Mapping[str, Quantity] = field(default_factory=dict)
    dimensions: Mapping[str, tuple[Dimension, ...]] = field(default_factory=dict)
    fixed_spacing: bool = False
    date: str = ""
    directions: tuple[tuple[float, ...], ...] = ()
    frequencies: tuple[float, ...] = ()
    interval: Interval | None = None
    step: Interval | None = None
    stride: int = 0
    parameters: tuple[str, ...] = ()
    ranges: Ranges = field(default_factory=dict, compare=False)
    logarithmic: tuple[str, ...] = field(default=(), compare=False)
    varying: tuple[str, ...] = ()
    edge_length: float = 0.0
    region: Region = ()
    masked: bool = False
    fill_values: tuple[float, ...] = ()

    def including(self, other: DataContract) -> DataContract:
        """Add what only another contract knows."""
        known = {
            own.name: getattr(self, own.name) or getattr(other, own.name) for own in fields(self)
        }
        return replace(
            DataContract(**known),
            components={**other.components, **self.components},
            dimensions={**other.dimensions, **self.dimensions},
            # A longer interval may have spanned a lost output.
            interval=min(filter(None, (self.interval, other.interval)), default=None),
            parameters=tuple(sorted({*self.parameters, *other.parameters})),
            varying=tuple(sorted({*self.varying, *other.varying})),
            region=_union(self.region, other.region),
            fill_values=tuple(sorted({*self.fill_values, *other.fill_values}))[:MAX_FILL_VALUES],
        )

    def components_of(self, record: str) -> list[str]:
        """Return the paths of a record's components, in the order of their channels."""
        return sorted(path for path in self.components if f"{path}/".startswith(f"{record}/"))

    def channels(self, records: Iterable[str]) -> tuple[Channel, ...]:
        """Return the channels of records, components and arrays."""
        found: list[Channel] = []
        for record in records:
            if record in self.arrays:
                found += self.arrays[record].channels
                continue
            for path in self.components_of(record) or [record]:
                unit, _, count = self.components.get(path, Quantity(""))
                labels = [f"{path}[{i}]" for i in range(count)] if count > 1 else [path]
                found += [Channel(label, unit) for label in labels]
        return tuple(found)

    def to_stored(self) -> dict[str, Any]:
        """Return the entry of a checkpoint's metadata."""
        return {KEY: {"version": VERSION, **_plain(vars(self))}}

    def to_header(self) -> dict[str, Any]:
        """Return the entries of an export's header, with the keys of earlier releases."""
        grid = next(iter(self.dimensions.values()), ())
        source = self.history_facts() | {
            "components": {path: quantity.unit for path, quantity in self.components.items()},
            "spacing_m": {axis.axis: axis.spacing for axis in grid if axis.spacing},
        }
        has_fields = self.dimensions or self.step
        earlier = {"period": _plain(self.step), "source": source if has_fields else None}
        return self.to_stored() | earlier

    def history_facts(self) -> dict[str, Any]:
        """Return, as JSON values, what time windows learn from the course of a simulation."""
        names = ("parameters", "varying", "masked", "fill_values")
        return {name: _plain(getattr(self, name)) for name in names}

    @classmethod
    def from_stored(cls, facts: Mapping[str, Any]) -> DataContract:
        """Read a checkpoint's metadata or an export's header, of any release.

        Raises:
            CheckpointError: It is damaged, or of a later release.
        """
        try:
            if KEY not in facts:
                return _of_earlier_release(facts.get("period"), **facts.get("source") or {})
            if facts[KEY]["version"] > VERSION:
                raise CheckpointError("The description of the model's data needs a newer Billow.")
            stored = ADDED | facts[KEY]
            values = {name: _frozen(stored[name]) for name in vars(cls())}
            return replace(
                cls(**values),
                arrays={
                    name: ArrayMeaning(tuple(Channel(**c) for c in a["channels"]), a["direction"])
                    for name, a in values["arrays"].items()
                },
                components={path: Quantity(**own) for path, own in values["components"].items()},
                dimensions={
                    record: tuple(Dimension(**axis) for axis in axes)
                    for record, axes in values["dimensions"].items()
                },
            )
        except (AttributeError, KeyError, TypeError) as e:
            raise CheckpointError(f"The description of the model's data is damaged: {e!r}.") from e


def _union(first: Region, second: Region) -> Region:
    if len(first) != len(second):
        return first or second
    return tuple((min(a + b), max(a + b)) for a, b in zip(first, second, strict=True))


def _of_earlier_release(period: Any, **source: Any) -> DataContract:
    units = source.pop("components", {})
    spacing = source.pop("spacing_m", {})
    grid = tuple(Dimension(axis, spacing=size) for axis, size in spacing.items())
    return DataContract(
        components={path: Quantity(unit) for path, unit in units.items()},
        dimensions={path.partition("/")[0]: grid for path in units if grid},
        step=_frozen(period),
        **_frozen(source),
    )


def _plain(value: Any) -> Any:
    """Return JSON values, with an object for each named tuple of this module."""
    if isinstance(value, ArrayMeaning | Channel | Dimension | Quantity):
        value = value._asdict()
    if isinstance(value, Mapping):
        return {name: _plain(item) for name, item in value.items()}
    return [_plain(item) for item in value] if isinstance(value, tuple) else value


def _frozen(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {name: _frozen(item) for name, item in value.items()}
    return tuple(map(_frozen, value)) if isinstance(value, list) else value

"""The description of a model's data that checkpoints and exports keep.

Its format is in docs/development/formats.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from typing import Any, NamedTuple

from workflow.data.types import Dimension
from workflow.errors import CheckpointError
from workflow.migrations.contracts import current_contract

KEY, VERSION = "contract", 5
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
        factors: Those of the components from the simulation's own units to SI.
        dimensions: Of each field among them, by record.
        fixed_spacing: Whether the model is known to hold only for their spacing.
        date: From which times count, if they are dates.
        directions: Of all the source's detectors.
        frequencies: Of their spectra [rad/s].
        interval: Between outputs: the exposure of a spectrum, or the spacing of a history.
        step: Between the outputs that time windows are made from.
        stride: How many of those intervals the model advances.
        parameters: Names of the simulation's parameters.
        ranges: Their lowest and highest values in the training data.
        logarithmic: Those that were drawn on a logarithmic scale.
        varying: The parameters and given fields that change during a simulation.
        edge_length: The mean of the first mesh.
        region: The lowest and highest position along each axis, over all meshes. It is empty if
            the model sees only differences of positions.
        masked: Whether any cell was invalid.
        fill_values: The values that marked invalid cells, in SI units.
    """

    arrays: Mapping[str, ArrayMeaning] = field(default_factory=dict)
    components: Mapping[str, Quantity] = field(default_factory=dict)
    factors: Mapping[str, float] = field(default_factory=dict, compare=False)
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
            factors={**other.factors, **self.factors},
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
        """Return the entry of a checkpoint's metadata or an export's header."""
        return {KEY: {"version": VERSION, **_plain(vars(self))}}

    def history_facts(self) -> dict[str, Any]:
        """Return, as JSON values, what time windows learn from the course of a simulation."""
        names = ("parameters", "varying", "masked", "fill_values")
        return {name: _plain(getattr(self, name)) for name in names}

    @classmethod
    def from_stored(cls, facts: Mapping[str, Any]) -> DataContract:
        """Read a checkpoint's metadata or an export's header.

        Raises:
            CheckpointError: It is damaged, or of a later release.
        """
        try:
            stored = current_contract(facts)
            if stored["version"] > VERSION:
                raise CheckpointError("The description of the model's data needs a newer Billow.")
            return cls.from_values({own.name: stored[own.name] for own in fields(cls)})
        except (AttributeError, KeyError, TypeError) as e:
            raise CheckpointError(f"The description of the model's data is damaged: {e!r}.") from e

    @classmethod
    def from_values(cls, stored: Mapping[str, Any]) -> DataContract:
        """Return the contract with these JSON values. The others are unknown."""
        values = vars(cls()) | _frozen(stored)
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


def _union(first: Region, second: Region) -> Region:
    if len(first) != len(second):
        return first or second
    return tuple((min(a + b), max(a + b)) for a, b in zip(first, second, strict=True))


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

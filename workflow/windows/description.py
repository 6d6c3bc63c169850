"""What a model knows about the source that it was trained on, and the check of other sources."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from workflow.types import Frame
from workflow.windows.units import same_unit

BASE_UNITS = ("m", "kg", "s", "A", "K", "mol", "cd")
MAX_FILL_VALUES = 8


@dataclass(frozen=True, kw_only=True)
class SourceDescription:
    """The fields and parameters of a source. `vars` gives JSON values.

    Attributes:
        components: The unit of each mesh component that is read; "" if it has none.
        spacing_m: Cell size by axis, if it is known.
        parameters: Names of the simulation's parameters.
        varying: The parameters and given fields that change during a simulation.
        masked: Whether any cell was invalid.
        fill_values: The values that marked invalid cells, in SI units.
    """

    components: Mapping[str, str] = field(default_factory=dict)
    spacing_m: Mapping[str, float] = field(default_factory=dict)
    parameters: list[str] = field(default_factory=list)
    varying: list[str] = field(default_factory=list)
    masked: bool = False
    fill_values: list[float] = field(default_factory=list)

    def including(self, frame: Frame) -> SourceDescription:
        """Return the description after another frame. The first value of each entry is kept."""
        summaries = frame.summaries
        new: dict[str, Any] = {}
        if added := [path for path in summaries if path not in self.components]:
            units = {path: _unit_of(frame, path) for path in added}
            new["components"] = {**self.components, **units}
        if not self.spacing_m and (spacing := _spacing(frame)):
            new["spacing_m"] = spacing
        if frame.parameters.keys() - set(self.parameters):
            new["parameters"] = sorted({*self.parameters, *frame.parameters})
        if any(summary.invalid for summary in summaries.values()):
            fills = {value for summary in summaries.values() for value in summary.fill_values}
            new["fill_values"] = sorted(fills.union(self.fill_values))[:MAX_FILL_VALUES]
            new["masked"] = True
        return replace(self, **new) if new else self

    def with_varying(self, name: str) -> SourceDescription:
        """Return the description in which a parameter or a given field changes."""
        return replace(self, varying=sorted({*self.varying, name}))

    def conflict(self, frame: Frame) -> str:
        """Return why a frame's fields are other quantities than the described ones, or ""."""
        if frame.summaries.keys() != self.components.keys():
            for record in sorted({path.partition("/")[0] for path in frame.summaries}):
                known = _components_of(record, self.components)
                found = _components_of(record, frame.summaries)
                if known and known != found:
                    return f"'{record}' has the components {found}, but the model uses {known}"
        for path in frame.summaries:
            unit = _unit_of(frame, path)
            wanted = self.components.get(path)
            if unit and wanted and not same_unit(unit, wanted):
                return f"'{path}' has the unit {unit}, but the model uses {wanted}"
        return ""

    def differences(self, frame: Frame) -> Iterator[tuple[str, str]]:
        """Yield a topic and a sentence for each difference that may be intended."""
        for path in frame.summaries:
            unit = _unit_of(frame, path)
            wanted = self.components.get(path, unit)
            if bool(wanted) != bool(unit):
                yield (
                    f"unit {path}",
                    f"'{path}' has the unit {unit or 'none'}, but the model uses "
                    f"{wanted or 'none'}. Check that it is the same quantity.",
                )
        found = _spacing(frame)
        known = self.spacing_m
        if found and known and found != known:
            sizes = zip(found.values(), known.values(), strict=False)
            close = all(math.isclose(*pair, rel_tol=1e-3) for pair in sizes)
            if found.keys() != known.keys() or not close:
                yield (
                    "spacing",
                    f"The grid spacing is {_format_spacing(found)}, but the model uses "
                    f"{_format_spacing(known)}. Its predictions are wrong unless the network is "
                    "independent of the resolution.",
                )


def unit_text(dimension: tuple[float, ...]) -> str:
    """Return powers of the SI base units as text, such as "m s^-1"."""
    powers = zip(BASE_UNITS, dimension, strict=False)
    return " ".join(unit if n == 1 else f"{unit}^{n:g}" for unit, n in powers if n)


def _unit_of(frame: Frame, path: str) -> str:
    label = frame.units[path].label if path in frame.units else ""
    return label or unit_text(frame.summaries[path].dimension)


def _components_of(record: str, paths: Mapping[str, Any]) -> list[str]:
    return sorted(path for path in paths if path.partition("/")[0] == record)


def _spacing(frame: Frame) -> dict[str, float]:
    domain = frame.box.domain
    return dict(zip(domain.axes, map(float, domain.spacing_m), strict=False)) if domain else {}


def _format_spacing(spacing_m: Mapping[str, float]) -> str:
    return ", ".join(f"{size:g} m in {axis}" for axis, size in spacing_m.items())

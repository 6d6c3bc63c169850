"""Read the levels of an atmosphere or an ocean as channels, if they do not form one grid."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import combinations

import numpy as np

from workflow.scoring.cell_weights import LEVELS
from workflow.scoring.field_scores import levels_differ
from workflow.streams.layout_inference.draft import COORDINATE, Draft, declare
from workflow.streams.layout_inference.grids import has_other_times
from workflow.streams.layout_inference.listing import Entry, Survey

MAX_LEVELS = 256
PRESSURES = ("Pa", "hPa", "mbar", "millibars")


def separate_levels(survey: Survey, draft: Draft, arrays: Mapping[str, Entry], main: str) -> None:
    """Declare the axis z as a component of all fields, if it counts levels that do not fit a grid.

    That is so if their scales differ, or if some of the `arrays` are on other levels than `main`.
    """
    fields = draft.section("fields")
    layered = {
        key: (survey.arrays[spec["array"]], spec["axes"].index("z"))
        for key, spec in fields.items()
        if {"x", "y", "z"} <= set(spec["axes"])
    }
    names = [_name_of_levels(survey, entry, axis) for entry, axis in layered.values()]
    if not layered or not all(names):
        return
    levels = {key: np.moveaxis(entry.decoded, axis, 0) for key, (entry, axis) in layered.items()}
    differing = [key for key, values in levels.items() if levels_differ(values)]
    declared = draft.arrays()
    others = {
        name: axes
        for name, entry in arrays.items()
        if name not in declared and (axes := _axes_on_other_levels(survey, draft, entry, main))
    }
    if others or _have_other_levels(survey, layered.values()):
        why = f"the fields differ in their {names[0]}"
    elif differing:
        why = f"the scale of {differing[0]} changes along {names[0]}"
    else:
        return
    for name, axes in others.items():
        declare(fields, name, axes)
    vertical = draft.section("coordinates").pop("z", None)
    for key, spec in list(fields.items()):
        if {"x", "y"} & set(spec["axes"]):
            spec["axes"] = ["component" if axis == "z" else axis for axis in spec["axes"]]
        else:
            draft.reasons[spec["array"]] = (
                COORDINATE if spec["array"] == vertical else "the same in all columns"
            )
            del fields[key]
    draft.notes.append(
        f"{why}, so each level is a channel with its own scale and score; --axes changes that"
    )


def _axes_on_other_levels(survey: Survey, draft: Draft, entry: Entry, main: str) -> list[str]:
    """Return the axes of an array that differs from the main one only in its levels, or []."""
    model = survey.arrays[main]
    axes = next(spec["axes"] for spec in draft.section("fields").values() if spec["array"] == main)
    is_float = entry.info.dtype.kind == "f" or "scale_factor" in entry.attributes
    if "z" not in axes or len(entry.info.dimensions) != len(axes) or not is_float:
        return []
    z = axes.index("z")

    def beside_levels(one: Entry) -> list[tuple[str, int]]:
        pairs = [*zip(one.info.dimensions, one.shape, strict=True)]
        return pairs[:z] + pairs[z + 1 :]

    if beside_levels(entry) != beside_levels(model) or has_other_times(survey, entry, model):
        return []
    return [*axes] if _name_of_levels(survey, entry, z) else []


def _have_other_levels(survey: Survey, layered: Iterable[tuple[Entry, int]]) -> bool:
    """Return whether two fields share only some of their levels. Staggered ones share none."""
    scales = {entry.info.scales[axis] for entry, axis in layered if entry.info.scales}
    levels = [set(survey.arrays[name].values.tolist()) for name in scales & survey.arrays.keys()]
    return any(one != other and one & other for one, other in combinations(levels, 2))


def _name_of_levels(survey: Survey, entry: Entry, axis: int) -> str:
    """Return the name of an axis if it counts a modest number of levels, or else ""."""
    if not entry.info.dimensions or entry.shape[axis] > MAX_LEVELS:
        return ""
    name = entry.info.dimensions[axis]
    scale = survey.arrays.get(entry.info.scales[axis]) if entry.info.scales else None
    is_pressure = scale is not None and str(scale.attributes.get("units")) in PRESSURES
    return name if is_pressure or LEVELS.fullmatch(name) else ""

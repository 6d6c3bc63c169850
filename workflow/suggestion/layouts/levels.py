"""Read the levels of an atmosphere or an ocean as channels, if one scale does not suit them all."""

from __future__ import annotations

import numpy as np

from workflow.scoring.cell_weights import LEVELS
from workflow.scoring.field_scores import levels_differ
from workflow.suggestion.layouts.draft import Draft
from workflow.suggestion.layouts.listing import Entry, Survey

MAX_LEVELS = 256
PRESSURES = ("Pa", "hPa", "mbar", "millibars")


def separate_levels(survey: Survey, draft: Draft) -> None:
    """Declare the axis z as a component of all fields, if it counts levels whose scales differ."""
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
    if not all(np.isfinite(level).any() for values in levels.values() for level in values):
        return  # a channel needs a valid cell, which a level below the sea floor lacks
    differing = [key for key, values in levels.items() if levels_differ(values)]
    if not differing:
        return
    draft.section("coordinates").pop("z", None)
    for key, spec in list(fields.items()):
        if {"x", "y"} & set(spec["axes"]):
            spec["axes"] = ["component" if axis == "z" else axis for axis in spec["axes"]]
        else:
            draft.reasons[spec["array"]] = "the same in all columns"
            draft.notes = [note for note in draft.notes if not note.startswith(f"{spec['array']} ")]
            del fields[key]
    draft.notes = [note for note in draft.notes if not note.endswith("along z")]
    draft.notes.append(
        f"the scale of {differing[0]} changes along {names[0]}, so each level is a channel with "
        "its own scale and score; --axes changes that"
    )


def _name_of_levels(survey: Survey, entry: Entry, axis: int) -> str:
    """Return the name of an axis if it counts a modest number of levels, or else ""."""
    if not entry.info.dimensions or entry.shape[axis] > MAX_LEVELS:
        return ""
    name = entry.info.dimensions[axis]
    scale = survey.arrays.get(entry.info.scales[axis]) if entry.info.scales else None
    is_pressure = scale is not None and str(scale.attributes.get("units")) in PRESSURES
    return name if is_pressure or LEVELS.fullmatch(name) else ""

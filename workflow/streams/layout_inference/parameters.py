"""Find the parameters among the small arrays and attributes of a source."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping

import numpy as np

from workflow.data.types import Array
from workflow.streams.layout_inference import names
from workflow.streams.layout_inference.axes import named_roles
from workflow.streams.layout_inference.changes import MAX_OUTPUTS, Changes
from workflow.streams.layout_inference.clock import is_time
from workflow.streams.layout_inference.draft import BY_NAME, CONSTANT, Draft, declare
from workflow.streams.layout_inference.listing import NUMBER, Entry, Survey, base_name
from workflow.streams.layouts.spec import SourceLayout

MAX_SETTINGS = 16  # more numeric attributes are the options of a code, not parameters
MAX_COLUMNS = 32  # of a table of parameters
UNUSUAL = names.BOOKKEEPING, names.SIZES, names.STEP, names.TIME
DRIFTING = "changes during a simulation; see --prescribed"
SERIES = ("trajectory", "time")  # the axes of a number that does


def add_parameters(survey: Survey, draft: Draft, layout: SourceLayout) -> None:
    """Declare the numbers that may describe a simulation. `layout` is that of the draft so far."""
    takes_constants = not layout.points and not layout.parameters
    separate = draft.placeholder == "trajectory" or draft.keys.get("files") == "trajectories"
    count = _count_trajectories(survey, draft, layout)
    taken = draft.arrays() | survey.referenced("grid_mapping")
    for name, entry in survey.arrays.items():
        if name not in taken and entry.size > 1:
            _add_table(survey, draft, name, count, separate=separate)
    settings = [n for n in survey.attributes if n.rpartition("/")[0] not in survey.arrays]
    are_many = sum(survey.listings[0].number(n) is not None for n in settings) > MAX_SETTINGS
    usual = {*survey.arrays, *(() if are_many and not separate else settings)}
    for name in [*survey.arrays, *survey.attributes]:
        values = _values(survey, name)
        if name in taken or not values.size:
            continue
        key, is_constant = base_name(name), len(np.unique(values)) == 1
        is_usual = name in usual and not any(pattern.fullmatch(key) for pattern in UNUSUAL)
        if is_label(key, values):
            draft.reasons[name] = BY_NAME
        elif separate and not is_usual and _is_size(survey, name):
            draft.reasons[name] = "equal to the length of an array's axis"
        elif is_usual and is_constant and takes_constants:
            declare(draft.section("parameters"), name, [])
        elif separate:
            draft.tentative.add(declare(draft.section("parameters"), name, []))
        elif name in survey.arrays or not is_constant:
            draft.reasons[name] = CONSTANT if is_constant else DRIFTING


def is_label(key: str, values: Array) -> bool:
    """Return whether numbers of this name identify or time a simulation, and do not set it up."""
    if names.OF_THE_JOB.fullmatch(key):
        return True
    if names.TIME.fullmatch(key):
        return not names.TEMPERATURE.fullmatch(key)
    counts = names.BOOKKEEPING.fullmatch(key) or names.STEP.fullmatch(key)
    return bool(counts and (values % 1 == 0).all())


def confirm_parameters(draft: Draft, seen: Changes) -> None:
    """Keep those of the `tentative` parameters that may differ, but only between simulations."""
    declared = draft.keys.get("parameters", {})
    outputs = seen.outputs.total()
    for key in draft.tentative:
        if key in seen.drifting:
            reason = DRIFTING
        elif seen.given[key] < outputs:
            reason = f"in only {seen.given[key]} of {outputs} outputs"
        elif len(seen.parameters[key]) == 1 and outputs < MAX_OUTPUTS:
            reason = CONSTANT
        else:
            continue
        draft.reasons[declared.pop(key)["array"]] = reason
        draft.targets = [name for name in draft.targets if name != key]
        seen.parameters.pop(key, None)
    draft.declared |= {k for k, spec in declared.items() if names.DECLARED.search(spec["array"])}


def add_prescribed(
    draft: Draft, shapes: Mapping[str, tuple[int, ...]], prescribed: Collection[str]
) -> None:
    """Make parameters of the numbers that the user has named, even if they change with time."""
    draft.tentative -= {*prescribed}
    taken = draft.arrays()
    for name, shape in shapes.items():
        is_named = name in prescribed or base_name(name) in prescribed
        if is_named and name not in taken and len(shape) <= len(SERIES):
            axes = SERIES[-len(shape) :] if math.prod(shape) > 1 else ()
            declare(draft.section("parameters"), name, axes)


def _values(survey: Survey, name: str) -> Array:
    """Return a number's value in each listing; none if it is invalid or only describes an array."""
    owner, _, key = name.rpartition("/")
    entry = survey.arrays.get(name)
    if entry is None:
        is_usable = owner not in survey.arrays or not names.OF_AN_ARRAY.fullmatch(key)
    else:
        is_usable = entry.size == 1 and not np.isnan(entry.decoded).any()
    numbers = (listing.number(name) for listing in survey.listings)
    values = np.array([number for number in numbers if number is not None])
    return values if is_usable and np.isfinite(values).all() else np.zeros(0)


def _is_size(survey: Survey, name: str) -> bool:
    """Return whether a number is always the length of an axis of some array."""
    for listing in survey.listings:
        lengths = {n for entry in listing.arrays.values() for n in entry.shape if n > 1}
        if listing.number(name) not in lengths:
            return False
    return True


def _count_trajectories(survey: Survey, draft: Draft, layout: SourceLayout) -> int | None:
    """Return the length of the axis of trajectories, if there is one."""
    for spec in layout.arrays():
        if "trajectory" in spec.axes:
            entry = survey.arrays[spec.array.replace(f"{{{draft.placeholder}}}", NUMBER)]
            return entry.shape[spec.axes.index("trajectory")]
    return None


def _add_table(
    survey: Survey, draft: Draft, name: str, count: int | None, *, separate: bool
) -> None:
    """Declare an array that has a number, or a row of parameters, for each simulation."""
    entry, key = survey.arrays[name], base_name(name)
    is_first_free = named_roles(entry, survey.arrays)[0] not in ("time", "x", "y", "z", "point")
    axes = ["trajectory"] if entry.shape[0] == count and is_first_free else []
    row = entry.shape[len(axes) :]
    if not (axes or separate) or len(row) > 1 or not _may_set_up(name, entry):
        return
    section = draft.section("parameters")
    if not row:
        declare(section, name, axes)
    elif row == (1,):
        declare(section, name, [*axes, "component"], components=[0])
    elif row[0] <= MAX_COLUMNS and names.PARAMETERS.fullmatch(key):
        for i in range(row[0]):
            declare(section, name, [*axes, "component"], f"{key}_{i}", components=[i])


def _may_set_up(name: str, entry: Entry) -> bool:
    key = base_name(name)
    if entry.info.dtype.kind == "c" or not np.isfinite(entry.decoded).all():
        return False
    is_date = is_time(name, entry) and not names.TEMPERATURE.fullmatch(key)
    return not (is_date or names.MEMBER_NUMBER.fullmatch(key) or is_label(key, entry.values))

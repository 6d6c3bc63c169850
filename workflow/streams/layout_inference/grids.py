"""Declare the arrays that share a source's main grid."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations

from workflow.data.types import Array
from workflow.errors import ConfigError
from workflow.streams.layout_inference.axes import (
    FEW,
    MOST,
    SMOOTH,
    SPACE,
    coordinate_vectors,
    named_roles,
    readings,
    roughness,
)
from workflow.streams.layout_inference.clock import is_time
from workflow.streams.layout_inference.draft import BY_NAME, COORDINATE, Draft, declare
from workflow.streams.layout_inference.listing import NUMBER, Entry, Survey, base_name
from workflow.streams.layout_inference.names import BOOKKEEPING, INPUTS, STEP
from workflow.streams.layouts.fields import decreases, uniform_spacing
from workflow.streams.openpmd.schema import AXES

MIN_CELLS = 8  # of an unnamed vector that is taken for a grid


def candidates(survey: Survey, draft: Draft) -> dict[str, Entry]:
    """Return the arrays that may be physical data, and note why the others are not."""
    arrays, found = survey.arrays, {}
    scales = {name for entry in arrays.values() for name in entry.info.scales}
    bounds = survey.referenced("bounds", "climatology")
    for name, entry in arrays.items():
        per_rank = len(entry.spans) > 1 and len(entry.spans) == entry.shape[0] if entry.shape else 0
        if not entry.size:
            draft.reasons[name] = "empty"
        elif entry.size == 1:
            draft.reasons[name] = "a single number"
        elif name in bounds:
            draft.reasons[name] = "the bounds of a coordinate"
        elif BOOKKEEPING.fullmatch(base_name(name)):
            draft.reasons[name] = BY_NAME
        elif per_rank and entry.size <= FEW * len(entry.spans):
            draft.reasons[name] = "one row per rank"
        elif entry.is_vector and name in scales:
            draft.reasons[name] = COORDINATE
        elif entry.is_vector and (is_time(name, entry) or STEP.fullmatch(base_name(name))):
            draft.reasons[name] = "times or steps that the layout does not need"
        else:
            found[name] = entry
    return found


def main_array(survey: Survey, arrays: Mapping[str, Entry], times: int | None) -> str:
    """Return the array that defines the grid: the largest of those that are written repeatedly."""

    def rank(name: str) -> tuple[bool, ...] | tuple[int, ...]:
        entry, roles = arrays[name], named_roles(arrays[name], survey.arrays)
        listed = sum(name in listing.arrays for listing in survey.listings)
        timed = "time" in roles or (times in entry.shape and not all(roles)) or NUMBER in name
        on_grid = len(entry.shape) > ("time" in roles or times in entry.shape)
        is_float = entry.info.dtype.kind in "fc" or "scale_factor" in entry.attributes
        grid = entry.size >= MIN_CELLS and is_float
        return on_grid, timed, min(listed, 2), grid, entry.size

    return max(arrays, key=rank)


def add_fields(
    survey: Survey,
    draft: Draft,
    arrays: Mapping[str, Entry],
    main: str,
    axes: Sequence[str],
) -> None:
    """Declare the `main` array with its `axes`, the arrays on its grid, and their coordinates."""
    lengths = dict(zip(axes, arrays[main].shape, strict=True))
    grid = {axis: lengths[axis] for axis in axes if axis in AXES}
    vectors = coordinate_vectors(survey.arrays)
    scales = zip(arrays[main].info.scales, axes, strict=False)
    for name, axis in [*scales, *vectors.items()]:
        entry = survey.arrays.get(name)
        fits = entry is not None and entry.is_vector and entry.size - grid.get(axis, -2) in (0, 1)
        if fits and axis not in draft.section("coordinates"):
            draft.section("coordinates")[axis] = name
    coordinates = draft.section("coordinates")
    floats = arrays[main].info.dtype.kind in "fc"
    for name, entry in arrays.items():
        named = _roles_beside(survey, entry, arrays[main], axes)
        found = [list(axes)] if name == main else list(_like(entry, named, axes, lengths))
        if entry.info.local:
            draft.reasons[name] = "a local array, whose place in the grid is unknown"
        elif name in vectors and name != main:
            draft.reasons[name] = COORDINATE
        elif found and has_other_times(survey, entry, arrays[main]):
            draft.reasons[name] = f"written at other times than {main}"
        elif not found:
            draft.reasons[name] = f"not on the grid of {main.replace(NUMBER, 'N')}"
        else:
            integer = entry.info.dtype.kind in "biu" and "scale_factor" not in entry.attributes
            lasting = "time" in axes and "time" not in found[0]
            lasting |= NUMBER in main and NUMBER not in name and "time" not in found[0]
            lasting |= _is_input(survey, name) and "trajectory" in axes and "time" not in axes
            declare(draft.section("fields"), name, found[0], static=lasting or (integer and floats))
    for axis, name in coordinates.items():
        if _is_uneven(survey.arrays[name].decoded):
            own = [axis if n > 1 else "component" for n in survey.arrays[name].shape]
            declare(draft.section("fields"), name, own, static=True)


def note_coordinates(survey: Survey, draft: Draft) -> None:
    """Say how the coordinates of the final grid change what the model gets."""
    for axis, name in draft.section("coordinates").items():
        values = survey.arrays[name].decoded
        if decreases(values):
            draft.notes.append(f"{name} decreases, so the fields are reversed along {axis}")
        if _is_uneven(values):
            draft.notes.append(f"{name} is not evenly spaced, so the model gets it as a field")


def _is_uneven(coordinate: Array) -> bool:
    return not uniform_spacing(coordinate) and coordinate.size > 1


def _is_input(survey: Survey, name: str) -> bool:
    """Return whether an array of a single file is named like the input of a steady problem."""
    is_single = not (survey.series or survey.steps or survey.numbers)
    return is_single and bool(INPUTS.fullmatch(base_name(name)))


def has_other_times(survey: Survey, entry: Entry, main: Entry) -> bool:
    """Return whether two arrays have times, and these differ."""
    arrays = survey.arrays
    scales = (name for name in (*entry.info.scales, *main.info.scales) if name in arrays)
    times = [arrays[n].values for n in scales if named_roles(arrays[n], arrays) == ["time"]]
    return len(times) == 2 and any(a != b for a, b in zip(*times, strict=False))


def _roles_beside(survey: Survey, entry: Entry, main: Entry, axes: Sequence[str]) -> list[str]:
    """Return the `named_roles` of an array, with those of the dimensions that it shares."""
    own = named_roles(entry, survey.arrays)
    names = main.info.dimensions
    roles = zip(names, axes, strict=False)
    shared = {name: axis for name, axis in roles if name and names.count(name) == 1}
    for i, name in enumerate(entry.info.dimensions):
        if own[i] in ("", SPACE) and shared.get(name) in AXES and shared[name] not in own:
            own[i] = shared[name]
    return own


def _like(
    entry: Entry, named: Sequence[str], axes: Sequence[str], lengths: Mapping[str, int]
) -> Iterator[list[str]]:
    """Yield the ways in which an array can lie on the main grid, the simplest first."""
    core = [axis for axis in axes if axis != "component"]
    without = [(), ("time",), ("trajectory",), ("time", "trajectory")]
    orders = [[axis for axis in core if axis not in dropped] for dropped in without]
    is_surface = {"x", "y"} <= set(named) <= set(core)  # it is repeated along z
    if is_surface or set(named) >= set(core) & set(AXES):  # its dimensions may be in another order
        orders.insert(0, [role for role in named if role in core])
    for slack in (0, 1):  # staggered fields have one cell more or less
        for order in orders:
            extra = len(entry.shape) - len(order)
            for places in combinations(range(len(entry.shape)), extra) if 0 <= extra <= 2 else ():
                rest = iter(order)
                roles = ["component" if i in places else next(rest) for i in range(len(named))]
                if all(
                    _fits(role, declared, n, lengths, slack)
                    for role, declared, n in zip(roles, named, entry.shape, strict=True)
                ):
                    yield roles


def _fits(role: str, declared: str, n: int, lengths: Mapping[str, int], slack: int) -> bool:
    if role == "component":
        return n == 1 or (n <= MOST and declared in ("", role))
    if declared not in ("", role) and not (declared == SPACE and role in AXES):
        return False
    return abs(n - lengths[role]) <= (slack if role != "trajectory" else 0)


def choose_axes(
    survey: Survey, draft: Draft, main: str, *, times: int | None, needs_time: bool
) -> list[str]:
    """Return the axes of the main array. Raise ConfigError unless there is exactly one reading."""
    entry, shown = survey.arrays[main], main.replace(NUMBER, "N")
    if {"number", "time", "step"} <= set(entry.info.dimensions):
        raise ConfigError(
            f"{survey.path} has ensemble members of forecasts with several starts, but only one "
            "axis can count trajectories. Put each start or each member into a file of its own."
        )
    options = readings(entry, survey.arrays, times=times, needs_time=needs_time)
    if len(options) > 1:  # another array may show where the grid ends
        options = [axes for axes in options if _has_sibling(survey, entry, axes)] or options
    alike = [name for name, other in survey.arrays.items() if other.shape == entry.shape]
    if times is None and alike[1:] and any(_is_input(survey, name) for name in alike):
        steady = [["trajectory", *axes[1:]] for axes in options if axes[0] == "time"]
        options = steady + options if len(options) > 1 else options
    if len(options) == 1 and _may_be_table(entry, options[0], survey):
        options.append(["point" if axis in AXES else axis for axis in options[0]])
    if entry.info.local or not options or (entry.size < MIN_CELLS and not entry.info.dimensions):
        raise ConfigError(
            f"{survey.path} has no array on a grid and no table of points; its largest array is "
            f"{shown}, of shape {entry.shape}. Give that array's axes with --axes, or write "
            "source.layout by hand, as in {time: time, fields: {u: {axes: [time, y, x]}}}."
        )
    if len(options) > 1:
        lines = [f"  --axes {','.join(axes)}   {_explain(axes, entry.shape)}" for axes in options]
        raise ConfigError(
            f"{survey.path} allows {len(options)} readings of {shown}, of shape {entry.shape}. "
            "Choose one, or give other axes:\n" + "\n".join(lines)
        )
    if not all(named_roles(entry, survey.arrays)):
        names = "unfamiliar names" if all(entry.info.dimensions or [""]) else "no names"
        draft.notes.append(
            f"the axes of {shown} have {names}, so it is read as "
            f"{_explain(options[0], entry.shape)}; --axes changes that"
        )
    return options[0]


def _has_sibling(survey: Survey, entry: Entry, axes: Sequence[str]) -> bool:
    scalar = tuple(n for axis, n in zip(axes, entry.shape, strict=True) if axis != "component")
    others = (other.shape for other in survey.arrays.values())
    return scalar != entry.shape and len(scalar) > 1 and scalar in others


def _may_be_table(entry: Entry, axes: Sequence[str], survey: Survey) -> bool:
    """Return whether the rows of what looks like a 1-D grid are unrelated to their neighbours."""
    grid = [i for i, axis in enumerate(axes) if axis in AXES]
    if len(grid) != 1 or named_roles(entry, survey.arrays)[grid[0]]:
        return False
    if any(
        survey.arrays[n].size == entry.shape[grid[0]] for n in coordinate_vectors(survey.arrays)
    ):
        return False
    return roughness(entry.values, grid[0], 2) > 2 * SMOOTH * roughness(entry.values, grid[0], 1)


def _explain(axes: Sequence[str], shape: Sequence[int]) -> str:
    words = {"trajectory": "trajectories", "time": "outputs", "component": "components"}
    pairs = list(zip(axes, shape, strict=True))
    parts = [f"{n} {words[axis]}" for axis, n in pairs if axis in words and n > 1]
    grid = " x ".join(str(n) for axis, n in pairs if axis in AXES)
    place = f"a grid of {grid}" if grid else f"{dict(pairs)['point']} points"
    return f"{', '.join(parts) or 'one field'} on {place}"

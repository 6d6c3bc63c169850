"""Decide what the axes of an array on a grid mean, from names, coordinates and its values."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

import numpy as np

from workflow.data.types import Array
from workflow.streams.layout_inference.clock import is_lead_time, is_time
from workflow.streams.layout_inference.listing import Entry, base_name
from workflow.streams.layout_inference.names import DIMENSIONS, STEP, VERTICAL
from workflow.streams.openpmd.schema import AXES

SPACE = "space"  # an axis of the grid that is not yet known to be x, y or z
CF_UNITS = {"degrees_east": "x", "degrees_north": "y"}
VERTICAL_UNITS = ("m", "km", "meter", "meters", "Pa", "hPa", "mbar", "millibars")
FEW, SEVERAL, MOST = 3, 8, 32  # lengths of an axis that are surely, likely and possibly components
JUMP = 4.0  # components differ this many times more than neighbouring cells
SMOOTH = 0.8  # ratio of second to first differences; it is 1.7 for unrelated values


def role_of_name(name: str) -> str:
    """Return the axis that a dimension's or a coordinate's name stands for, or ""."""
    found = (role for role, pattern in DIMENSIONS.items() if re.fullmatch(pattern, name, re.I))
    return next(found, "time" if STEP.fullmatch(name) else "")


def named_roles(entry: Entry, arrays: Mapping[str, Entry]) -> list[str]:
    """Return the role of each axis according to the file's metadata; "" where it does not say."""
    roles = [""] * len(entry.shape)
    is_forecast = any(is_lead_time(arrays[name]) for name in entry.info.scales if name in arrays)
    for i, dimension in enumerate(entry.info.dimensions):
        name = entry.info.scales[i] if entry.info.scales else ""
        if scale := arrays.get(name):
            attributes = scale.attributes
            axis = str(attributes.get("axis", attributes.get("cartesian_axis"))).lower()
            axis = "z" if "positive" in attributes else axis
            roles[i] = axis if axis in AXES else CF_UNITS.get(str(attributes.get("units")), "")
            if not roles[i] and is_time(name, scale):  # each start of a forecast has its own future
                roles[i] = "trajectory" if is_forecast and not is_lead_time(scale) else "time"
        roles[i] = roles[i] or role_of_name(dimension)
        if not roles[i] and scale and scale.info.dtype.kind == "f":
            roles[i] = SPACE
    return [role if roles.count(role) == 1 or role == SPACE else "" for role in roles]


def coordinate_vectors(arrays: Mapping[str, Entry]) -> dict[str, str]:
    """Return the monotonic vectors that are named like coordinates, and the axis of each."""
    found = {}
    for name, entry in arrays.items():
        if entry.is_vector and entry.size > 1 and entry.info.dtype.kind in "iuf":
            steps = np.diff(entry.values.ravel().astype(np.float64))
            role = role_of_name(re.sub(r"^(grid|coords?)_", "", base_name(name)))
            if role in AXES and ((steps > 0).all() or (steps < 0).all()):
                found[name] = role
    return found


def readings(
    entry: Entry, arrays: Mapping[str, Entry], *, times: int | None, needs_time: bool
) -> list[list[str]]:
    """Return the plausible meanings of the axes of a source's main array, likeliest first.

    Args:
        times: The length of the file's vector of times, if it has one.
        needs_time: Nothing but an axis can order the source's outputs.
    """
    found = [
        lettered
        for timed in _with_time(named_roles(entry, arrays), entry, times, needs_time)
        for leading in _with_trajectory(timed, entry.shape, arrays)
        for roles in _with_components(leading, entry, arrays)
        if (lettered := _with_letters(roles, entry.shape, arrays)) is not None
    ]
    found += [other for roles in found for other in _instead_of_z(roles, entry, arrays)]
    return [roles for i, roles in enumerate(found) if roles not in found[:i]]


def _instead_of_z(roles: list[str], entry: Entry, arrays: Mapping[str, Entry]) -> list[list[str]]:
    """A dimension of unknown name beside x and y may count cases or tiles rather than levels."""
    named = named_roles(entry, arrays)
    if "z" not in roles or "z" in named or not {"x", "y"} <= set(named):
        return []
    axis = roles.index("z")
    scale = arrays.get(entry.info.scales[axis]) if entry.info.scales else None
    vertical = scale is not None and str(scale.attributes.get("units")) in VERTICAL_UNITS
    name = entry.info.dimensions[axis]
    if vertical or not name or VERTICAL.fullmatch(name):
        return []
    return [_set(roles, axis, "component" if "trajectory" in roles else "trajectory")]


def _set(roles: Sequence[str], axis: int, role: str) -> list[str]:
    return [role if i == axis else other for i, other in enumerate(roles)]


def _with_time(roles: list[str], entry: Entry, times: int | None, needed: bool) -> list[list[str]]:
    if "time" in roles or not (needed or times in entry.shape):
        return [roles]
    free = [i for i, role in enumerate(roles) if not role]
    unlimited = [i for i in free if entry.info.unlimited[i : i + 1] == (True,)]
    matching = [i for i in free if entry.shape[i] == times]
    options = [i for i in matching if i in unlimited] or matching
    if not options and len(unlimited) == 1:
        options = unlimited
    if not options:  # after the trajectories, first, or last as in MATLAB
        second = [] if len(roles) < 3 else [1]
        options = [i for i in dict.fromkeys([0, *second, len(roles) - 1]) if i in free]
    return [_set(roles, i, "time") for i in options] or [roles]


def _with_trajectory(
    roles: list[str], shape: tuple[int, ...], arrays: Mapping[str, Entry]
) -> list[list[str]]:
    """An unnamed axis before the time counts trajectories, or else components."""
    if roles[:2] == [SPACE, "time"] and len(roles) > 2:  # its coordinate may be a parameter
        return [_set(roles, 0, "trajectory"), roles]
    if roles[:2] != ["", "time"] or len(roles) == 2 or "trajectory" in roles:
        return [roles]
    if any(arrays[name].size == shape[0] for name in coordinate_vectors(arrays)):
        return [roles]
    options = ["trajectory", "component"] if 1 < shape[0] <= SEVERAL else ["trajectory"]
    return [_set(roles, 0, role) for role in options]


def _with_components(
    roles: list[str], entry: Entry, arrays: Mapping[str, Entry]
) -> list[list[str]]:
    shape = entry.shape
    lengths = {arrays[name].size for name in coordinate_vectors(arrays)}
    roles = [
        "component" if n == 1 and role not in ("time", "trajectory") else role
        for role, n in zip(roles, shape, strict=True)
    ]
    grid = [i for i, role in enumerate(roles) if role in ("", SPACE, *AXES)]
    if len(grid) < 2:
        return [roles]
    ends = [i for i in (grid[-1], grid[0]) if not roles[i] and shape[i] not in lengths]
    ends = sorted(
        ends or [i for i in grid if not roles[i] and shape[i] not in lengths], key=shape.__getitem__
    )
    if len(grid) > len(AXES):
        clear = [i for i in ends if _is_components(entry, i, grid)]
        short = [i for i in ends if 2 * shape[i] <= shape[ends[-1]]]
        options = clear[:1] or short or ends
        return [r for i in options for r in _after(_set(roles, i, "component"), entry, arrays)]
    if not ends:
        return [roles]
    axis = ends[0]
    shorter = 2 * shape[axis] <= max(shape[i] for i in grid if i != axis)
    verdict = _is_components(entry, axis, grid) if shorter or shape[axis] <= FEW else False
    as_components = _set(roles, axis, "component")
    if verdict and shape[axis] <= FEW:
        return _after(as_components, entry, arrays)
    return [as_components] if verdict else [roles] if verdict is False else [as_components, roles]


def _after(roles: list[str], entry: Entry, arrays: Mapping[str, Entry]) -> list[list[str]]:
    """Look for a second component axis only if there has to be one, or it is that of a tensor."""
    grid = [entry.shape[i] for i, role in enumerate(roles) if role in ("", SPACE, *AXES)]
    if len(grid) > len(AXES) or min(grid[0], grid[-1]) <= FEW < max(grid):
        return _with_components(roles, entry, arrays)
    return [roles]


def _is_components(entry: Entry, axis: int, grid: Sequence[int]) -> bool | None:
    """Return whether an axis holds components rather than cells, or None if both are plausible."""
    length = entry.shape[axis]
    if length <= FEW:
        return True
    if length > MOST or any(1 < count[axis] < length for _, count in entry.spans):
        return False
    along, curvature = (roughness(entry.values, axis, order) for order in (1, 2))
    across = max(roughness(entry.values, i, 1) for i in grid if i != axis)
    if curvature < SMOOTH * along:
        return False
    if along > JUMP * across:
        return True
    return None if length <= SEVERAL else False


def roughness(values: Array, axis: int, order: int) -> float:
    """Return the mean size of the finite differences along an axis."""
    with np.errstate(all="ignore"):
        sizes = np.abs(np.diff(values.real.astype(np.float64), order, axis=axis))
    sizes = sizes[np.isfinite(sizes)]
    return float(sizes.mean()) if sizes.size else 0.0


def _with_letters(
    roles: list[str], shape: tuple[int, ...], arrays: Mapping[str, Entry]
) -> list[str] | None:
    """Name the grid's axes after coordinates of their length, or else z, y, x in order."""
    roles = list(roles)
    for name, letter in coordinate_vectors(arrays).items():
        fits = [
            i for i, r in enumerate(roles) if r in ("", SPACE) and shape[i] == arrays[name].size
        ]
        if len(fits) == 1 and letter not in roles:
            roles[fits[0]] = letter
    free = [letter for letter in AXES if letter not in roles]
    for i in reversed(range(len(roles))):
        if roles[i] in ("", SPACE):
            if not free:
                return None
            roles[i] = free.pop(0)
    return roles if set(roles) & set(AXES) else None

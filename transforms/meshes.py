"""Mesh records of a frame as channels in SI units."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate, pairwise

import numpy as np

from workflow.data.arrays import scans, scratch
from workflow.data.contract.off_grid import is_off_grid
from workflow.data.types import Array, Frame
from workflow.data.windows.steps import EDGES
from workflow.errors import INIT_ADVICE, ConfigError, DataError

SINGLE_RANGE = 1e-30, 1e30  # magnitudes that float32 holds well
SINGLE_SPREAD = 2.0**-8  # of the magnitude; float32 then resolves the spread to 16 bits

Part = tuple[Array, float]  # (channels, *grid) as stored, and the factor to SI units


def components(frame: Frame, records: Sequence[str]) -> list[str]:
    """Return the paths of the records' components, alphabetical within each record."""
    paths: list[str] = []
    for record in records:
        found = sorted(path for path in frame.arrays if f"{path}/".startswith(f"{record}/"))
        if not found:
            others = ", ".join(frame.arrays)
            raise DataError(f"'{record}' is not in the frame, which has {others}. {INIT_ADVICE}")
        if _is_particle_data(frame, found[0]):
            raise ConfigError(
                f"'{record}' is particle data, not a mesh. Use transforms.columns:Columns for it."
            )
        paths += found
    return paths


def stack(frame: Frame, records: Sequence[str], *, exact: bool = False) -> Array:
    """Return a new array (channels, *grid) of the records; ConfigError if their grids differ.

    It is in SI units and float32, or float64 if `exact` needs it. Axes before those of the grid,
    such as azimuthal modes, become channels. A complex component gives its real part, then its
    imaginary part.
    """
    found = parts(frame, records)
    return _joined(found, np.float64 if exact and not all(map(_is_single, found)) else np.float32)


@np.errstate(all="ignore")
def narrowed(found: Sequence[Part]) -> Array:
    """Join parts in SI units as float32, or as float64 if a channel would lose its signal.

    A single part that needs no conversion is returned as it is. The result must not be changed.
    """
    first, si = found[0]
    if len(found) == 1 and first.dtype == np.float32 and si == 1:
        return first
    single, targets = _allocate(found, np.float32)
    for (values, si), target in zip(found, targets, strict=True):
        if _is_single((values, si)):
            scans.copy(values, target)
        elif not all(_narrow(values[i : i + 1], si, target[i : i + 1]) for i in range(len(values))):
            return _joined(found, np.float64)
    return single


def _narrow(channel: Array, si: float, out: Array) -> bool:
    """Write a channel in SI units to float32, and return whether that keeps its signal."""
    found = scans.convert(channel, out, scale=si, final=True)
    low, high = sorted([found.low * si, found.high * si])
    size = max(-low, high)
    if SINGLE_RANGE[0] < size < SINGLE_RANGE[1] and high - low >= SINGLE_SPREAD * size:
        return True
    if not low < high:  # it is constant, or has no valid cell
        return float(np.float32(low)) == low or found.invalid == channel.size
    ends_are_exact = all(float(np.float32(end)) == end for end in (low, high))
    return ends_are_exact and all(
        np.array_equal(out[block], channel[block].astype(np.float64) * si, equal_nan=True)
        for block in scratch.blocks(channel)
    )


def _is_single(part: Part) -> bool:
    return part[1] == 1 and np.can_cast(part[0].dtype, np.float32)


def _allocate(found: Sequence[Part], dtype: type[np.floating]) -> tuple[Array, list[Array]]:
    """Return an array for all channels, and the view of each part."""
    starts = [0, *accumulate(len(values) for values, _ in found)]
    first = found[0][0]
    whole = scratch.empty((starts[-1], *first.shape[1:]), dtype, like=[first])
    return whole, [whole[low:high] for low, high in pairwise(starts)]


def _joined(found: Sequence[Part], dtype: type[np.floating]) -> Array:
    whole, targets = _allocate(found, dtype)
    for (values, si), target in zip(found, targets, strict=True):
        scans.convert(values, target, scale=si)
    return whole


def _part(frame: Frame, path: str) -> Part:
    array = np.atleast_1d(frame.arrays[path])
    axes = len(frame.box.extent) or (1 if EDGES in frame.arrays else array.ndim)
    if is_off_grid(frame, path):
        axes = len(frame.dimensions[path.partition("/")[0]])
    array = array.reshape(-1, *array.shape[-axes:])
    if array.dtype.kind == "c":
        array = np.concatenate([array.real, array.imag])
    return array, frame.units[path].si if path in frame.units else 1.0


def parts(frame: Frame, records: Sequence[str]) -> list[Part]:
    """Return the components of the records; ConfigError if their grids differ."""
    paths = components(frame, records)
    found = [_part(frame, path) for path in paths]
    grid = found[0][0].shape[1:]
    for path, (part, _) in zip(paths, found, strict=True):
        if part.shape[1:] != grid:
            raise ConfigError(
                f"Channels must share a grid, but '{paths[0]}' has shape {grid} and "
                f"'{path}' has {part.shape[1:]}. Choose records of one shape, put "
                "transforms.fields:Crop first, or stack each with Channels of its own."
            )
    return found


def channel_names(frame: Frame, records: Sequence[str]) -> list[str]:
    """Return a label for each channel of `stack`."""
    counts = [(path, len(_part(frame, path)[0])) for path in components(frame, records)]
    return [path if n == 1 else f"{path}[{i}]" for path, n in counts for i in range(n)]


def on_grid(frame: Frame) -> dict[str, Array]:
    """Return the mesh components and the stacked channels of a frame."""

    def is_field(name: str, array: Array) -> bool:
        vector = array.ndim == 1 and name not in frame.units and array.shape != frame.box.extent
        return array.ndim >= len(frame.box.extent) and not vector

    return {
        name: array
        for name, array in frame.arrays.items()
        if is_field(name, array)
        and not (_is_particle_data(frame, name) or is_off_grid(frame, name))
    }


def beside_grid(frame: Frame) -> dict[str, Array]:
    """Return the arrays that `workflow.data.contract.off_grid` describes."""
    return {name: array for name, array in frame.arrays.items() if is_off_grid(frame, name)}


def with_origin(frame: Frame, records: Sequence[str], names: Sequence[str]) -> Frame:
    """Note that arrays are beside the grid if the records that they are stacked from are."""
    dimensions = {name: axes for name, axes in frame.dimensions.items() if name not in names}
    if is_off_grid(frame, records[0]):
        dimensions |= dict.fromkeys(names, frame.dimensions[records[0].partition("/")[0]])
    elif not any(is_off_grid(frame, name) for name in names):
        return frame
    return replace(frame, dimensions=dimensions)


def _is_particle_data(frame: Frame, path: str) -> bool:
    """The nodes of a mesh are no particles: each row keeps its meaning from output to output."""
    species = path.partition("/")[0]
    return "/" in path and species in frame.particles and f"{species}_edges" not in frame.particles

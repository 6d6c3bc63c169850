"""Convert frames to variables and blocks in PIConGPU's layout, independent of the engine."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import replace
from itertools import accumulate
from operator import add, lt, sub

import numpy as np

from workflow.data.types import Array, Frame, Series
from workflow.errors import DataError
from workflow.streams.openpmd.boxes import check_disjoint
from workflow.streams.openpmd.labels import LABEL, check_same_label, encode_label
from workflow.streams.openpmd.schema import (
    MESHES,
    OFF_GRID,
    PARTICLES,
    PATCHES,
    RANK,
    SNAPSHOT,
    Attribute,
    Encoding,
    GlobalArray,
    IterationStructure,
    Layout,
    base_path,
    grid_spacing,
    off_grid_shape,
    patch_columns,
    static_attributes,
)
from workflow.streams.openpmd.step import ListedStep, Span

Blocks = tuple[tuple[tuple[int, ...], Array], ...]

GENERATOR = "Python generator"  # `Series.software` of simulations that do not bound their particles


def build_layout(
    series: Series, frames: Sequence[Frame], encoding: Encoding, *, last: Layout | None = None
) -> Layout:
    """Convert the frames of one iteration to variables, attributes and groups.

    Args:
        series: Metadata shared by all iterations.
        frames: One frame per box, with box indices 0 to n - 1.
        encoding: The openPMD iteration encoding.
        last: An earlier layout whose static attributes are reused if unchanged.

    Raises:
        DataError: The frames are inconsistent, or a component has no unit.
    """
    frames = sorted(frames, key=lambda frame: frame.box.index)
    first = _check(frames)
    base = base_path(encoding, first.iteration)
    units = {**series.units, **{k: u for frame in frames for k, u in frame.units.items()}}
    form = IterationStructure(
        series=series,
        encoding=encoding,
        base=base,
        units=units,
        components={name: a.ndim for frame in frames for name, a in frame.arrays.items()},
        dimensions=len(first.box.offset),
    )
    static = None if last is None else last.static
    if static is None or not static.form.same(form):
        static = static_attributes(form)
    layout = Layout(
        iteration=first.iteration,
        hosts=tuple(frame.box.host for frame in frames),
        boxes=len(frames),
        groups=static.groups,
        static=static,
        varying=_times(base, first, series, encoding),
    )
    # A stream keeps an attribute until it is overwritten.
    if first.member or first.parameters or (last is not None and base + LABEL in last.varying):
        layout.varying[base + LABEL] = encode_label(first.member, first.parameters)
    species: dict[str, list[str]] = {}
    for name in form.components:
        kind = name.split("/")[0]
        if kind in series.meshes:
            layout.variables[base + MESHES + name] = _mesh(name, series, frames)
        else:
            species.setdefault(kind, []).append(name)
    for kind, names in species.items():
        _species(layout, base + PARTICLES, kind, names, series, frames)
    layout.attributes.update({**static.attributes, **layout.varying})
    return without_patches(layout) if species and series.software == GENERATOR else layout


def without_patches(layout: Layout) -> Layout:
    """Remove the particle patches, which would claim that all particles lie on the grid."""
    return replace(
        layout,
        variables={n: v for n, v in layout.variables.items() if f"/{PATCHES}" not in n},
        attributes={n: v for n, v in layout.attributes.items() if f"/{PATCHES}" not in n},
        groups={n for n in layout.groups if f"/{PATCHES}" not in n},
        static=None,
    )


def _check(frames: Sequence[Frame]) -> Frame:
    if not frames:
        raise DataError("an iteration needs at least one frame, got none: put one per box.")
    first = frames[0]
    for index, frame in enumerate(frames):
        if frame.iteration != first.iteration or frame.box.index != index:
            raise DataError(
                f"put() expected iteration {first.iteration}, boxes 0 to {len(frames) - 1}, but "
                f"got iteration {frame.iteration}, box {frame.box.index}. Put all boxes of one "
                "iteration together."
            )
    check_same_label(frames)
    check_disjoint([frame.box for frame in frames], first.iteration)
    return first


def _times(base: str, first: Frame, series: Series, encoding: Encoding) -> dict[str, Attribute]:
    """Return time and dt in steps, as in PIConGPU: seconds = time * timeUnitSI.

    Both are float64, because float32 is exact only to 2^24 steps and a stream attribute cannot
    change type.
    """
    times = {
        base + "time": np.float64(in_steps(first.time_s, series.dt_s, first.iteration)),
        base + "dt": np.float64(in_steps(first.dt_s, series.dt_s, 1)),
        base + "iteration": np.uint32(first.iteration),
    }
    if encoding == "variable_based":
        return {**times, SNAPSHOT: np.array([first.iteration], np.uint64)}
    return times


def in_steps(seconds: float, step_s: float, likely: int) -> float:
    """Convert seconds to steps such that multiplying back is bit-exact where possible."""
    if likely * step_s == seconds:
        return float(likely)
    steps = seconds / step_s
    near = (steps, math.nextafter(steps, math.inf), math.nextafter(steps, -math.inf))
    same = [t for t in near if t * step_s == seconds]
    on_the_step = math.isclose(steps, likely, rel_tol=1e-9, abs_tol=1e-9)
    return same[0] if same else float(likely) if on_the_step else steps


def _mesh(name: str, series: Series, frames: Sequence[Frame]) -> GlobalArray:
    """Lay out a mesh component as grid blocks, one row per box, or one shared array."""
    kind = name.split("/")[0]
    first = next(frame.arrays[name] for frame in frames if name in frame.arrays)
    if (kind in OFF_GRID and OFF_GRID[kind][0] != RANK) or off_grid_shape(series, kind):
        blocks: Blocks = (((0,) * first.ndim, first),)
        shape = first.shape
    elif kind not in OFF_GRID and first.ndim == len(series.grid.shape):
        # A recorded range lies somewhere in the full grid: blocks are relative to its corner.
        spacing, _ = grid_spacing(series)
        corner = series.attributes.get(f"{MESHES}{kind}/gridGlobalOffset", 0.0 * spacing)
        shift = np.rint(corner / spacing).astype(int)
        blocks, shape = _cut(name, frames, shift), series.grid.shape[::-1]
    else:
        blocks, shape = _rows(name, frames, first.shape), (len(frames), *first.shape)
    return GlobalArray(dtype=first.dtype, shape=shape, blocks=blocks)


def _cut(name: str, frames: Sequence[Frame], shift: Array) -> Blocks:
    """Return each box's grid block, with its offset reduced by `shift` cells (z, y, x)."""
    return tuple(
        (
            tuple((np.array(frame.box.offset[::-1]) - shift).tolist()),
            _of_mesh(name, frame, frame.box.extent[::-1]),
        )
        for frame in frames
    )


def _rows(name: str, frames: Sequence[Frame], shape: tuple[int, ...]) -> Blocks:
    """Return one row per box."""
    return tuple(
        ((frame.box.index, *(0,) * len(shape)), _of_mesh(name, frame, shape)[np.newaxis])
        for frame in frames
    )


def _of_mesh(name: str, frame: Frame, wanted: tuple[int, ...]) -> Array:
    array = frame.arrays.get(name)
    if array is None or array.shape != wanted:
        raise DataError(
            f"{name} must have shape {wanted} in box {frame.box.index} of iteration "
            f"{frame.iteration}, got {'nothing' if array is None else array.shape}. Every box "
            "must provide the mesh."
        )
    return array


def _species(
    layout: Layout,
    root: str,
    kind: str,
    names: Sequence[str],
    series: Series,
    frames: Sequence[Frame],
) -> None:
    counts = [_count(kind, names, frame) for frame in frames]
    *starts, total = accumulate(counts, initial=0)
    for name in names:
        if name in series.constants:
            continue  # written as a constant
        found = [frame.arrays[name] for frame in frames if name in frame.arrays]
        nothing = np.zeros(0, found[0].dtype) if len(found) < len(frames) else found[0]
        layout.variables[root + name] = GlobalArray(
            dtype=found[0].dtype,
            shape=(total,),
            blocks=tuple(
                ((start,), frame.arrays.get(name, nothing))
                for start, frame in zip(starts, frames, strict=True)
            ),
        )
    for name in series.constants:
        if name.split("/")[0] == kind:
            layout.varying[f"{root}{name}/shape"] = np.array([total], np.uint64)
    _patches(layout, f"{root}{kind}/{PATCHES}/", counts, starts, frames, series.grid.axes)


def _count(kind: str, names: Sequence[str], frame: Frame) -> int:
    """Return the particle count of a species in a box."""
    lengths = {name: len(frame.arrays[name]) for name in names if name in frame.arrays}
    if len(set(lengths.values())) > 1 or (lengths and len(lengths) < len(names)):
        raise DataError(
            f"{kind} in box {frame.box.index} of iteration {frame.iteration}: {', '.join(names)} "
            f"must all be present and of equal length, got {lengths}."
        )
    return next(iter(lengths.values()), 0)


def _patches(
    layout: Layout,
    path: str,
    counts: Sequence[int],
    starts: Sequence[int],
    frames: Sequence[Frame],
    axes: Sequence[str],
) -> None:
    """Add one patch per box: particle count and start, and box offset and extent in cells."""
    places = (
        zip(*(f.box.offset for f in frames), strict=True),
        zip(*(f.box.extent for f in frames), strict=True),
    )
    columns = [counts, starts, *(column for pair in zip(*places, strict=True) for column in pair)]
    table = np.array(columns, np.int64)
    if table.min() >= 0:  # a domain may begin at a negative cell
        table = table.astype(np.uint64)
    for name, column in zip(patch_columns(len(frames[0].box.offset), axes), table, strict=True):
        layout.variables[path + name] = GlobalArray(
            dtype=table.dtype,
            shape=(len(frames),),
            blocks=tuple(((i,), column[i : i + 1]) for i in range(len(frames))),
        )


class LayoutStep(ListedStep):
    """A `StreamStep` that reads from a layout in memory."""

    def __init__(self, layout: Layout) -> None:
        self._layout = layout
        self._attributes = layout.attributes
        self.offered_bytes = layout.offered_bytes

    def variables(self) -> Collection[str]:
        return self._layout.variables.keys()

    def shape(self, variable: str) -> tuple[int, ...]:
        return self._layout.variables[variable].shape

    def itemsize(self, variable: str) -> int:
        return self._layout.variables[variable].dtype.itemsize

    def spans(self, variable: str) -> list[Span]:
        return [(start, block.shape) for start, block in self._layout.variables[variable].blocks]

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        return [_select(self._layout.variables[name], *span) for name, span in wanted]


def _select(variable: GlobalArray, start: tuple[int, ...], count: tuple[int, ...]) -> Array:
    for begin, block in variable.blocks:
        if (tuple(begin), block.shape, block.dtype) == (start, count, variable.dtype):
            return block
    found = np.full(count, np.nan if variable.dtype.kind in "fc" else 0, variable.dtype)
    for begin, block in variable.blocks:
        low = tuple(map(max, begin, start))
        high = tuple(map(min, map(add, begin, block.shape), map(add, start, count)))
        if all(map(lt, low, high)):
            part = block[tuple(map(slice, map(sub, low, begin), map(sub, high, begin)))]
            found[tuple(map(slice, map(sub, low, start), map(sub, high, start)))] = part
    return found


def rank_table(hosts: Sequence[str]) -> GlobalArray:
    """Encode each rank's host as NUL-terminated int8 rows of shape (ranks, longest + 1)."""
    width = max(len(host.encode()) for host in hosts) + 1
    rows = [np.frombuffer(h.encode().ljust(width, b"\0"), np.int8)[np.newaxis] for h in hosts]
    return GlobalArray(
        dtype=np.dtype(np.int8),
        shape=(len(hosts), width),
        blocks=tuple(((i, 0), row) for i, row in enumerate(rows)),
    )

"""Read frames from an openPMD iteration, or copy it unchanged.

The engine is accessed only through `StreamStep`. `Contents` lists the records, `find_boxes` finds
the boxes, and `Meshes` splits meshes among them.

A frame holds one box's data in a fixed axis order. `copy_iteration`, used for recording and replay,
instead preserves every dtype, block and attribute. It changes only the encoding, to variable-based.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from workflow.data.arrays.ranges import Draw, Ranges, select_ranges
from workflow.data.tiles import TilesError
from workflow.data.types import Array, Box, Dimension, Dropped, Frame, Key, Series, Unit
from workflow.errors import DataError, StreamError
from workflow.streams.openpmd.boxes import adopt_boxes, find_boxes
from workflow.streams.openpmd.bursts import STAMPS
from workflow.streams.openpmd.contents import Contents
from workflow.streams.openpmd.labels import DATE, LABEL, SECONDARY, decode_label, decode_secondary
from workflow.streams.openpmd.layout import LayoutStep
from workflow.streams.openpmd.merged_reads import GROUP, fetch_merged, in_planes
from workflow.streams.openpmd.meshes import Lattice, Meshes, check_positions
from workflow.streams.openpmd.positions import ParticleLocator, with_ranges
from workflow.streams.openpmd.schema import (
    BASE,
    JSON_SUFFIX,
    OFF_GRID,
    PATCHES,
    RANK_TABLE,
    SNAPSHOT,
    GlobalArray,
    Layout,
    encoding_attributes,
    record_of,
)
from workflow.streams.openpmd.series import read_series
from workflow.streams.openpmd.step import Span, StreamStep, StreamWarnings, read_attribute

BOOLEAN = "__is_boolean__"  # prefix with which openPMD-api marks boolean attributes
BOOKKEEPING = ("__openPMD_", "__billow_")  # attributes that every writer regenerates


@dataclass(frozen=True, kw_only=True)
class ComponentSelection:
    """The spans of a component to read for a box, and their conversion; see `Meshes.part`."""

    spans: Sequence[Span]  # which follow each other along the first axis
    how: Lattice | bool = False
    constant: Array | None = None
    indices: Array | None = None  # of particles found by position, instead of spans

    def assemble(self, transferred: Iterator[Array]) -> Array:
        """Build the frame's array from the fetched spans, or broadcast the constant."""
        if self.constant is not None:
            array: Array = np.broadcast_to(self.constant, self.spans[0][1])
        else:
            parts = [next(transferred) for _ in self.spans]
            array = parts[0] if len(parts) == 1 else np.concatenate(parts)
        if isinstance(self.how, Lattice):
            return self.how.turned(array)
        if self.how:  # the mesh has one row per box
            array = array[0]
        return array


ReadPlan = dict[str, ComponentSelection]  # what to read for one box, by component


@dataclass(frozen=True)
class MainOutput:
    """All boxes or tiles, and all records, of the output that a secondary one is joined to."""

    boxes: Sequence[Box]
    records: Sequence[str]


class Iteration:
    """An `Arrival`: one iteration that the engine holds open.

    Construction parses only metadata. `read` then plans the selections of all boxes, fetches them
    in one transfer, and assembles a frame per box.

    Args:
        step: The open step that contains the iteration.
        stream: Value of `Frame.stream` in the frames that are read.
        number: The iteration number.
        base: The path of the iteration within the step, such as "/data/100/".
        hosts: The host name of each writer rank; empty if unknown.
        on_release: Called once, by `release`.
        notices: Receives warnings about the data.
        fresh: The step shows no attributes that are left over from earlier steps.
        like: The previous iteration's contents, if only sizes and times have changed.

    Attributes:
        iteration: The iteration number.
        time_s: Simulation time [s].
        dt_s: Simulation time step [s].
        boxes: The boxes that can be read.
        follows_restart: See `Frame`. The reader sets it.
    """

    def __init__(
        self,
        step: StreamStep,
        *,
        stream: str,
        number: int,
        base: str,
        hosts: Sequence[str],
        on_release: Callable[[], None],
        notices: StreamWarnings,
        fresh: bool,
        like: Contents | None = None,
    ) -> None:
        self._step = step
        self._stream = stream
        self._on_release: Callable[[], None] | None = on_release  # None once released
        self.iteration = number
        self.follows_restart = False
        self.hosts = tuple(hosts)
        if like is None:
            self.contents = Contents(
                step, base=base, iteration=number, notices=notices, fresh=fresh
            )
        else:
            self.contents = like.again(step, iteration=number)
        self.meshes = Meshes(self.contents)
        self.read_stamp()
        secondary = decode_secondary(step.attribute(base + SECONDARY))
        of_main = Meshes(self.contents.without(secondary)) if secondary else self.meshes
        self._box_layout = find_boxes(of_main, hosts)
        self.boxes = self._box_layout.boxes
        if secondary:
            self._adopt(self.boxes)

    def _adopt(self, boxes: Sequence[Box]) -> None:
        """Divide the records by the boxes of a main stream."""
        self.meshes = Meshes(self.contents, boxes[0])
        self._box_layout = adopt_boxes(self.meshes, boxes)
        if not (boxes[0].offset or boxes[0].tile):  # only the rank says where such a box lies
            own = find_boxes(self.meshes, self.hosts)
            if len(own.boxes) == len(boxes):
                self._box_layout = own
        self.boxes = self._box_layout.boxes
        vars(self).pop("_locator", None)

    def read_stamp(self) -> None:
        """Set the times, the member and the parameters from the step's attributes."""
        base = self.contents.base
        unit_s = self.contents.number(base + "timeUnitSI", 1.0)
        self.time_s = self.contents.number(base + "time", float(self.iteration)) * unit_s
        self.dt_s = self.contents.number(base + "dt", 1.0) * unit_s
        self.member, self.parameters = decode_label(self._step.attribute(base + LABEL))
        self.date = str(self._step.attribute(base + DATE) or "")

    def repeated(self, step: StreamStep, number: int, on_release: Callable[[], None]) -> Iteration:
        """Return an iteration with the same meshes and boxes, and no particles, without parsing.

        The caller sets its times, member and parameters.
        """
        contents = _changed(self.contents, step=step, iteration=number)
        meshes = _changed(self.meshes, contents=contents)
        return _changed(
            self,
            _step=step,
            _on_release=on_release,
            contents=contents,
            meshes=meshes,
            iteration=number,
        )

    @cached_property
    def _locator(self) -> ParticleLocator:
        return ParticleLocator(self.contents, self._box_layout)

    @property
    def is_burst(self) -> bool:
        """Whether `copy` also returns later outputs; see `workflow.streams.openpmd.bursts`."""
        return STAMPS in self._step.variables()

    def offers(self) -> tuple[str, ...]:
        """Return the names of the records in this iteration."""
        return tuple(sorted(self.contents.records))

    def series(self) -> Series:
        """Return the series metadata derived from this iteration, which must still be held."""
        self.require_held()
        return read_series(self, "", "")

    def size(self) -> int:
        """Return the total size of all non-constant components in bytes."""
        if isinstance(self._step, LayoutStep) and self._step.offered_bytes is not None:
            return self._step.offered_bytes
        present = {c for components in self.contents.records.values() for c in components}
        return sum(
            math.prod(self.contents.shape(c)) * self._step.itemsize(self.contents.full(c))
            for c in present - self.contents.constants.keys()
        )

    def read(
        self, boxes: Sequence[Box], records: Sequence[str], draw: Draw | None = None
    ) -> list[Frame | Dropped]:
        """Read records for several boxes in one transfer.

        Args:
            boxes: A subset of `self.boxes`, or of the tiles of their domain.
            records: Record or component names, e.g. "e/momentum" or "E/x".
            draw: Selects the particle ranges to read; None reads all particles.

        Returns:
            For each box, a Frame that stays valid after `release`, or Dropped if a record is
                missing or unreadable.

        Raises:
            StreamError: The iteration was already released.
            StreamBroken: The producer died during the transfer.
        """
        self.require_held()
        components, missing = self._choose(records)
        if missing:
            return [self._dropped(box, f"missing: {missing}") for box in boxes]
        try:
            units = {component: self.contents.unit(component) for component in components}
            dimensions = self.meshes.other_grids(components) | self.contents.dimensions(components)
            plans = [self._plan(components, box, draw) for box in boxes]
            fetched = iter(self._fetch(plans))
            gathered = self._gather(plans)
        except DataError as e:
            return [self._unreadable(box, e) for box in boxes]
        return [
            plan
            if isinstance(plan, Dropped)
            else self._frame(box, plan, fetched, gathered, units, dimensions)
            for box, plan in zip(boxes, plans, strict=True)
        ]

    def read_joined(
        self,
        main: MainOutput,
        boxes: Sequence[Box],
        records: Sequence[str],
        draw: Draw | None = None,
    ) -> list[Frame | Dropped]:
        """Like `read`, but for some boxes of another stream, as if it had written these records."""
        joined = _changed(self)
        joined._adopt(main.boxes)
        in_both = _owners(records) & _owners(main.records) & set(self.contents.species())
        unpaired = in_both - joined._box_layout.parts.keys()
        if unpaired and not main.boxes[0].tile:
            why = f"no matching box: the two streams divide the species {min(unpaired)} differently"
            return [self._dropped(box, why) for box in boxes]
        return joined.read([joined.boxes[box.index] for box in boxes], records, draw)

    def require_held(self) -> None:
        """Raise StreamError if the iteration was released."""
        if self._on_release is None:
            raise StreamError(
                f"{self._stream}: iteration {self.iteration} is released; read before release()."
            )

    def _choose(self, records: Sequence[str]) -> tuple[list[str], str]:
        """Return (components, ""), or ([], name) for the first missing record."""
        available = self.contents.records
        components: list[str] = []
        for name in records:
            if name in available:
                chosen = available[name]
            elif name in available.get(name.rsplit("/", 1)[0], ()):
                chosen = [name]  # a single component of a record
            else:
                return [], name
            components += [c for c in chosen if c not in components]
        return components, ""

    def _plan(self, components: Sequence[str], box: Box, draw: Draw | None) -> ReadPlan | Dropped:
        """Decide what to read for a box. All records of a species share one draw."""
        drawn: dict[str, Ranges | None] = {}
        try:
            self._check_tile(components, box)
            if draw is not None:
                key = Key(self._stream, self.iteration, box.index)
                counts = self._particles(components, box)
                drawn = {species: draw(key, species, count) for species, count in counts.items()}
            return {c: self._select(c, box, drawn.get(c.split("/")[0])) for c in components}
        except DataError as e:
            return self._unreadable(box, e)

    def _check_tile(self, components: Sequence[str], box: Box) -> None:
        """Raise DataError if the box is a tile that cannot be cut out of these meshes."""
        if box.tile and not all(box.extent):
            raise TilesError("source.tiles has more tiles than cells along an axis")
        for axis, _, count in box.tile:
            if count <= 1 or axis in box.axes:
                continue
            for c in components:
                if self.contents.is_mesh(c) and c.split("/")[0] not in OFF_GRID:
                    raise TilesError(
                        f"source.tiles: {c} has no axis {axis}; the grid has "
                        f"{', '.join(box.axes) or 'no known axes'}"
                    )

    def _particles(self, components: Iterable[str], box: Box) -> dict[str, int]:
        """Return a box's particle count for each species among the components."""
        counts = {}
        for component in components:
            species = component.split("/")[0]
            if species in counts or self.contents.is_mesh(component):
                continue
            indices = self._locator.members(species, box)
            if indices is None:
                _, counts[species] = self._box_layout.particles(species, component)[box.index]
            else:
                counts[species] = len(indices)
        return counts

    def _select(self, component: str, box: Box, ranges: Ranges | None) -> ComponentSelection:
        """Select a box's spans in the component's global array."""
        contents = self.contents
        constant = contents.constants.get(component)
        if contents.is_mesh(component):
            span, how = self.meshes.part(component, box, self.boxes, self._box_layout.axes)
            is_fetched_tile = box.tile and constant is None
            spans = in_planes(span, contents.shape(component)) if is_fetched_tile else [span]
            return ComponentSelection(spans=spans, how=how, constant=constant)
        species = component.split("/")[0]
        shape = contents.shape(component)
        count = contents.count(species)
        if constant is None and shape != (count,):
            raise DataError(
                f"{component} has {shape[0]} values, for {count} particles of {species}"
            )
        if constant is not None and math.prod(shape) != count:
            contents.notice(
                component, f"the constant {component} has shape {shape}, for {count} particles"
            )
        indices = self._locator.members(species, box)
        if indices is not None:  # the box's particles are not contiguous
            return ComponentSelection(spans=[], indices=select_ranges(indices, ranges))
        start, in_box = self._box_layout.particles(species, component)[box.index]
        parts = [(0, in_box)] if ranges is None else ranges
        if constant is not None:  # only the number of particles matters
            parts = [(0, sum(length for _, length in parts))]
        spans = [((start + first,), (length,)) for first, length in parts]
        return ComponentSelection(spans=spans, constant=constant)

    def _fetch(self, plans: Sequence[ReadPlan | Dropped]) -> list[Array]:
        """Transfer all planned spans, in the order in which `_frame` consumes them."""
        wanted = [
            (self.contents.full(component), span)
            for component, selection in _selections(plans)
            if selection.constant is None
            for span in selection.spans
        ]
        if len(plans) >= GROUP:
            return fetch_merged(self._step, wanted)
        return self._step.fetch(wanted)

    def _gather(self, plans: Sequence[ReadPlan | Dropped]) -> dict[str, Iterator[Array]]:
        """Read particles found by position, once for all boxes. Each iterator is in box order."""
        wanted: dict[str, list[Array]] = {}  # by component, the indices of each box
        for component, selection in _selections(plans):
            if selection.indices is not None:
                wanted.setdefault(component, []).append(selection.indices)
        gathered: dict[str, Iterator[Array]] = {}
        for species in self.contents.species():
            components = [c for c in wanted if c.startswith(species + "/")]
            if not components:
                continue
            indices = wanted[components[0]]  # the same for all components of a species
            box_starts = np.cumsum([len(part) for part in indices])[:-1]
            arrays = self._locator.gather(components, np.concatenate(indices))
            gathered |= {c: iter(np.split(array, box_starts)) for c, array in arrays.items()}
        return gathered

    def _frame(
        self,
        box: Box,
        plan: ReadPlan,
        fetched: Iterator[Array],
        gathered: dict[str, Iterator[Array]],
        units: dict[str, Unit],
        dimensions: dict[str, tuple[Dimension, ...]],
    ) -> Frame:
        """Take the next box's arrays from `fetched` and `gathered`, and check them."""
        arrays = {
            c: next(gathered[c]) if c in gathered else selection.assemble(fetched)
            for c, selection in plan.items()
        }
        check_positions(self.meshes, arrays, units)
        self._locator.check_patch(box, arrays, units)
        if box.tile:
            box = replace(box, ranges_m=self._locator.bounds_m(box))
        return Frame(
            stream=self._stream,
            iteration=self.iteration,
            time_s=self.time_s,
            dt_s=self.dt_s,
            date=self.date,
            box=with_ranges(box, arrays, units),
            arrays=arrays,
            units=units,
            particles=self._particles(plan, box),
            member=self.member,
            parameters=self.parameters,
            dimensions=dimensions,
            follows_restart=self.follows_restart,
        )

    def _unreadable(self, box: Box, error: DataError) -> Dropped:
        dropped = self._dropped(box, f"unreadable: {error}")
        return replace(dropped, kind="misdeclared") if isinstance(error, TilesError) else dropped

    def _dropped(self, box: Box, reason: str) -> Dropped:
        return Dropped(
            key=Key(self._stream, self.iteration, box.index),
            by=f"stream {self._stream}",
            reason=reason,
        )

    def copy(self, records: Collection[str] | None = None) -> Layout:
        """Copy all or selected records for rewriting; see `copy_iteration`."""
        return copy_iteration(self, records)

    def release(self) -> None:
        """Release the iteration so that the writer can continue. Idempotent."""
        if self._on_release is not None:
            on_release = self._on_release
            self._on_release = None
            on_release()


def open_layout(
    layout: Layout,
    stream: str,
    warnings: StreamWarnings,
    *,
    hosts: Sequence[str | None] = (),
    on_release: Callable[[], None] = lambda: None,
) -> Iteration:
    """Return a layout as an iteration of a stream, from which frames can be read."""
    return Iteration(
        LayoutStep(layout),
        stream=stream,
        number=layout.iteration,
        base=BASE,
        hosts=[host or "" for host in hosts],
        on_release=on_release,
        notices=warnings,
        fresh=True,
    )


def _owners(records: Iterable[str]) -> set[str]:
    return {record.partition("/")[0] for record in records}


def _selections(plans: Sequence[ReadPlan | Dropped]) -> Iterator[tuple[str, ComponentSelection]]:
    for plan in plans:
        if not isinstance(plan, Dropped):
            yield from plan.items()


def _changed[T](original: T, **attributes: object) -> T:
    """Return a shallow copy with other attributes; several times faster than `copy.copy`."""
    new = object.__new__(type(original))
    vars(new).update(vars(original), **attributes)
    return new


def records_to_copy(
    used: Collection[str], offered: Collection[str], *, placed: bool = True
) -> set[str]:
    """Return the offered records that have some components and, if `placed`, their positions."""
    records = {*used, *(name.rpartition("/")[0] for name in used if "/" in name)}
    for owner in {name.partition("/")[0] for name in used if placed}:
        records |= {f"{owner}/position", f"{owner}/positionOffset"}
    return records.intersection(offered)


def copy_iteration(arrival: Iteration, records: Collection[str] | None = None) -> Layout:
    """Copy an iteration into a variable-based layout in one transfer.

    Args:
        arrival: The open iteration.
        records: Records to copy, along with their species' constants and patches. None copies all.

    Raises:
        DataError: The data cannot be read.
        StreamBroken: The producer died during the transfer.
    """
    arrival.require_held()
    contents = arrival.contents
    step = contents.step
    copy = Layout(iteration=arrival.iteration, hosts=arrival.hosts, boxes=len(arrival.boxes))
    places = {
        name: place
        for name in sorted(step.variables())
        if name not in (RANK_TABLE, contents.base + "snapshot")  # kept as hosts and an attribute
        and (place := _target_path(name, arrival))
        and _is_chosen(contents, name, records)
    }
    spans = {name: _spans(contents, name) for name in places}
    arrays = iter(step.fetch([(name, span) for name in places for span in spans[name]]))
    for name, place in places.items():
        blocks = tuple((start, next(arrays)) for start, _ in spans[name])
        copy.variables[place] = GlobalArray(
            dtype=blocks[0][1].dtype, shape=step.shape(name), blocks=blocks
        )
        if place.startswith(BASE):
            copy.group(place.rpartition("/")[0])
    for name in step.attributes():
        if (place := _target_path(name, arrival)) and not _is_left_out(contents, name, records):
            copy.attributes[place] = read_attribute(step, name)
    for component in contents.constants:
        full = contents.full(component)
        if _is_chosen(contents, full, records):
            copy.group(_target_path(full, arrival))
    copy.attributes.update(encoding_attributes("variable_based"))
    copy.attributes[SNAPSHOT] = np.array([arrival.iteration], np.uint64)
    return copy


def _target_path(name: str, arrival: Iteration) -> str:
    """Return a name's path in the copy, or "" if it belongs to another iteration."""
    mark = BOOLEAN if name.startswith(BOOLEAN) else ""
    path = name[len(mark) :]
    base = arrival.contents.base
    if path.startswith(base):
        return mark + BASE + path[len(base) :]
    return "" if path.startswith(base.removesuffix(f"{arrival.iteration}/")) else name


def _spans(contents: Contents, variable: str) -> list[Span]:
    """Return a variable's blocks. Particle patches, with one value per rank, are one block."""
    shape = contents.step.shape(variable)
    whole = [((0,) * len(shape), shape)]
    if f"/{PATCHES}/" in variable or not shape:
        return whole
    return contents.step.spans(variable) or whole  # the engine cannot list blocks of byte arrays


def _is_chosen(contents: Contents, full: str, records: Collection[str] | None) -> bool:
    """Return whether to copy a variable or constant."""
    if records is None:
        return True
    found = contents.placed(full)
    if found is None:
        return False
    path, mesh = found
    if not mesh and (f"/{PATCHES}/" in path or path in contents.constants):
        return path.split("/")[0] in {record.split("/")[0] for record in records}
    return record_of(path, contents.meshes) in records


def _is_left_out(contents: Contents, name: str, records: Collection[str] | None) -> bool:
    """Return whether an attribute is bookkeeping, a JSON copy, or a stale or unused constant.

    Attributes of earlier iterations stay visible in a stream and must not be copied as current.
    """
    known = contents.step.attributes()
    twin = name.endswith(JSON_SUFFIX) and name.removesuffix(JSON_SUFFIX) in known
    if twin or name.startswith(BOOKKEEPING):
        return True
    full, _, last = name.rpartition("/")
    if last not in ("value", "shape") or f"/{PATCHES}" in full:
        return False
    found = contents.placed(full)
    both = f"{full}/value" in known and f"{full}/shape" in known
    if found is None or not both or full in contents.step.variables():
        return False
    return found[0] not in contents.constants or not _is_chosen(contents, full, records)

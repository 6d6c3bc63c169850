"""List the arrays and numbers that a source stores, whether or not Billow reads them."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from workflow.streams.layout_inference.draft import COORDINATE
from workflow.streams.layout_inference.infer import InferredLayout
from workflow.streams.layout_inference.listing import NUMBER, WHOLE_NUMBER, with_members
from workflow.streams.layout_inference.names import ENCODING
from workflow.streams.layouts.edges import POLYGON, SIDES
from workflow.streams.layouts.spec import EDGES, PLACEHOLDER, ArraySpec, SourceLayout
from workflow.streams.layouts.step import DeclaredStep
from workflow.streams.layouts.store import NOT_NUMERIC, NUMERIC, Store
from workflow.streams.openpmd.iteration import Iteration
from workflow.streams.openpmd.schema import PATCHES, RANK_TABLE
from workflow.streams.openpmd.series import MADE_ANEW, OF_RECORDS, ROOT_ANEW
from workflow.streams.vtk.remote import VtkStore

ATTRIBUTE = "an unused attribute"
LATE = "not in the outputs from which the layout was inferred"
OF_AN_ITERATION = re.compile(r"/data/\d+/")
BOOKKEEPING = (RANK_TABLE, "snapshot", "timeUnitSI")  # of openPMD, which asks nothing of a user
INTERNAL = re.compile(r"/?(__openPMD|billow)", re.I)


@dataclass(frozen=True)
class StoredArray:
    """An array or a number of a source.

    Attributes:
        shape: As it was first seen.
        record: The record or component that frames have it as, if any.
        parameter: The parameter that frames have it as, if any.
        reason: Why frames lack it, or `COORDINATE` if it only places their values.
    """

    shape: tuple[int, ...] = ()
    record: str = ""
    parameter: str = ""
    reason: str = ""


class StoredArrays:
    """Collects the arrays of a source's outputs. `inferred` is its layout, unless it is openPMD.

    Attributes:
        by_name: By their names in the file. Numbered groups count as one, with N for the number.
    """

    def __init__(self, inferred: InferredLayout | None = None) -> None:
        self._inferred = inferred
        self._last: Store | None = None
        self._listed: set[str] = set()
        self._declared: dict[str, dict[str, dict[str, str]]] = {}  # by array, then by its part
        self._numbers: list[re.Pattern[str]] = []
        self.by_name: dict[str, StoredArray] = {}
        if inferred is not None:
            for array, part, meaning in _declarations(inferred.layout):
                name = PLACEHOLDER.sub("N", array)
                self._declared.setdefault(name, {})[part] = meaning
            self._numbers = [*dict.fromkeys(map(_number_in, inferred.numbered))]

    def add(self, iteration: Iteration) -> None:
        """Add what is new in an open output."""
        step = iteration.contents.step
        if not isinstance(step, DeclaredStep):
            for name, array in _of_openpmd(iteration):
                self.by_name.setdefault(name, array)
        elif step.file is not self._last:
            self._last = step.file
            if isinstance(step.file, VtkStore):
                self._add_dataset(step.file)
            else:
                self._add_store(step.file)

    def _add_dataset(self, store: VtkStore) -> None:
        for name, shape in store.shapes().items():
            self._add_array(name, shape, LATE)
        for name, reason in store.unread().items():
            self._add_array(name, (), reason)
        for name in self._declared:  # such as the positions, which Billow derives
            self._add_array(name, (), "")

    def _add_store(self, store: Store) -> None:
        stored = store.names()
        new = {self._shown(name): name for name in stored}
        own = with_members(
            store, [name for shown, name in new.items() if shown not in self._listed]
        )
        self._listed.update(new)
        infos = {name: store.info(name) for name in own}
        groups = {group for name in (*stored, *own) for group in _groups_above(name)}
        dimensions = {axis for info in infos.values() if info for axis in info.dimensions}
        for name, info in infos.items():
            is_structure = name in groups or name.rpartition("/")[2] in dimensions
            if info is not None:
                self._add_array(name, info.shape, LATE)
            elif not is_structure and not _numbers_of(store.attributes_of(name)):
                self._add_array(name, (), NOT_NUMERIC)
        for owner in sorted({"", *own, *(group for name in own for group in _groups_above(name))}):
            for key in _numbers_of(store.attributes_of(owner)):
                if not (infos.get(owner) and ENCODING.fullmatch(key)):
                    self._add_array(f"{owner}/{key}" if owner else key, (), ATTRIBUTE)

    def _add_array(self, name: str, shape: tuple[int, ...], otherwise: str) -> None:
        assert self._inferred is not None
        name = self._shown(name)
        reason = self._inferred.left_out.get(name, otherwise)
        parts = self._declared.get(name, {"": {"reason": reason}})
        for part, meaning in parts.items():
            if len(parts) > 1:
                self.by_name.setdefault(f"{name}[{part}]", StoredArray((), **meaning))
            else:
                self.by_name.setdefault(name, StoredArray(shape, **meaning))

    def _shown(self, name: str) -> str:
        for pattern in self._numbers:
            name = pattern.sub(r"\1N", name)
        return name


def _number_in(template: str) -> re.Pattern[str]:
    """Return what matches the start of a name, up to the number that its template leaves open."""
    head, _, tail = template.partition(NUMBER)
    rest = re.escape(tail.partition("/")[0])
    return re.compile(f"^({re.escape(head)})(?:{WHOLE_NUMBER.pattern})(?={rest}(/|$))")


def _groups_above(name: str) -> Iterator[str]:
    while name := name.rpartition("/")[0]:
        yield name


def _numbers_of(attributes: Mapping[str, Any]) -> list[str]:
    return [key for key, value in attributes.items() if _is_numeric(value)]


def _is_numeric(value: object) -> bool:
    return np.asarray(value).dtype.kind in NUMERIC


def _declarations(layout: SourceLayout) -> Iterator[tuple[str, str, dict[str, str]]]:
    """Yield the arrays of a layout, the name of any part, and the fields of its `StoredArray`."""

    def part(key: str, spec: ArraySpec) -> str:
        return key if spec.components else ""

    places = [layout.step, layout.time, *layout.coordinates.values()]
    for table in layout.points.values():
        places += [table.ghosts, *table.node_positions]
    for array in filter(None, places):
        yield array, "", {"reason": COORDINATE}
    for key, spec in layout.parameters.items():
        yield spec.array, part(key, spec), {"parameter": key}
    for key, spec in layout.fields.items():
        yield spec.array, part(key, spec), {"record": key}
    for species, table in layout.points.items():
        for cells, shape in table.cell_blocks():
            for array in {cells, shape} - {*SIDES, POLYGON}:
                yield array, "", {"record": species + EDGES}
        for key, spec in table.records.items():
            meaning = {"reason": COORDINATE} if key == "id" else {"record": f"{species}/{key}"}
            yield spec.array, part(key, spec), meaning


def _of_openpmd(iteration: Iteration) -> Iterator[tuple[str, StoredArray]]:
    """Yield the arrays of an iteration. Those that frames can have are named as they are there."""
    contents, step = iteration.contents, iteration.contents.step
    components = {contents.full(c): c for record in contents.records.values() for c in record}
    for component in components.values():
        yield component, StoredArray(contents.shape(component), record=component)
    for name in iteration.parameters:
        is_taken = name in components.values()
        yield f"parameters/{name}" if is_taken else name, StoredArray(parameter=name)
    variables = step.variables()
    for path in sorted({*variables, *step.attributes()} - components.keys()):
        name, key = path.removeprefix(contents.base), path.rpartition("/")[2]
        if OF_AN_ITERATION.match(name) or INTERNAL.match(name) or name in BOOKKEEPING:
            continue
        if f"/{PATCHES}/" in name:
            yield name[: name.index(PATCHES)] + PATCHES, StoredArray(reason=COORDINATE)
        elif name in MADE_ANEW:
            yield name, StoredArray(reason=COORDINATE)
        elif path in variables:
            reason = "not a mesh or a particle record that Billow can read"
            yield name, StoredArray(step.shape(path), reason=reason)
        elif key not in OF_RECORDS | ROOT_ANEW and _is_numeric(step.attribute(path)):
            yield name, StoredArray(reason=ATTRIBUTE)

"""Present an output as an openPMD iteration."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np

from workflow.data.types import Array
from workflow.streams.layouts.fields import Fields
from workflow.streams.layouts.numbering import Stamp
from workflow.streams.layouts.outputs import Output
from workflow.streams.layouts.points import EdgeCache, Points
from workflow.streams.layouts.store import LastingStore, Store
from workflow.streams.openpmd.labels import DATE, LABEL, check_parameters, encode_label
from workflow.streams.openpmd.schema import BASE, MESHES, PARTICLES, SNAPSHOT, encoding_attributes
from workflow.streams.openpmd.step import ListedStep, Span

ROOT = {
    **{name: v for name, v in encoding_attributes("variable_based").items() if name[0] == "/"},
    "/openPMD": "1.1.0",
    "/openPMDextension": np.array(0, np.uint32),
    "/meshesPath": MESHES,
    "/particlesPath": PARTICLES,
    BASE + "timeUnitSI": np.array(1.0),
}
FIELDS, POINTS = BASE + MESHES, BASE + PARTICLES


class DeclaredStep(ListedStep):
    """The `StreamStep` of an output. Its data is read on request.

    Args:
        edges: By species. Pass the same caches for all outputs of a source.

    Attributes:
        is_repeat: Its records and boxes are those of the source's previous step.
        output: What it presents.

    Raises:
        DataError: The output does not match its layout.
    """

    is_repeat = False

    def __init__(self, output: Output, stamp: Stamp, edges: Mapping[str, EdgeCache]) -> None:
        self._fields = fields = Fields(output)
        self._shapes = {FIELDS + c: fields.shapes[key] for c, (key, _) in fields.components.items()}
        self._attributes: dict[str, Any] = {
            **ROOT,
            **{FIELDS + name: value for name, value in fields.attributes().items()},
        }
        self._label(output, stamp)
        self._tables: dict[str, Points] = {}
        for species in output.layout.points:
            table = Points(output, species, edges[species])
            self._tables |= {POINTS + path: table for path in table.lengths}
            self._shapes |= {POINTS + path: (n,) for path, n in table.lengths.items()}
            self._attributes |= {POINTS + name: v for name, v in table.attributes().items()}

    def _label(self, output: Output, stamp: Stamp) -> None:
        self.output = output
        self.stamp, self.parameters = stamp, check_parameters(output.parameters())
        self._attributes[SNAPSHOT] = np.array([stamp.iteration], np.uint64)
        self._attributes[BASE + "time"] = np.array(stamp.time_s)
        self._attributes[BASE + "dt"] = np.array(stamp.dt_s)
        if stamp.date:
            self._attributes[BASE + DATE] = stamp.date
        if self.parameters or stamp.member:
            self._attributes[BASE + LABEL] = encode_label(stamp.member, self.parameters)

    def at(self, output: Output, stamp: Stamp) -> DeclaredStep:
        """Return the step of another time in the same arrays, which must all be fields."""
        later = object.__new__(DeclaredStep)
        vars(later).update(vars(self), _attributes=dict(self._attributes), is_repeat=True)
        later._fields = self._fields.at(output)
        later._label(output, stamp)
        return later

    @property
    def file(self) -> Store:
        """The store of this output alone."""
        store = self.output.store
        return store.current if isinstance(store, LastingStore) else store

    def table(self, species: str) -> Points | None:
        """Return the points of a species, if it has positions."""
        return self._tables.get(f"{POINTS}{species}/position/x")

    def variables(self) -> Collection[str]:
        return self._shapes.keys()

    def shape(self, variable: str) -> tuple[int, ...]:
        return self._shapes[variable]

    def itemsize(self, variable: str) -> int:
        if variable in self._tables:
            return self._tables[variable].itemsize(variable.removeprefix(POINTS))
        key, _ = self._fields.components[variable.removeprefix(FIELDS)]
        return self._fields.views[key].info.dtype.itemsize

    def spans(self, variable: str) -> list[Span]:
        if variable in self._tables:
            return [((0,), self._shapes[variable])]
        return self._fields.spans(variable.removeprefix(FIELDS))

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        cells = [(name.removeprefix(FIELDS), s) for name, s in wanted if name not in self._tables]
        fields = iter(self._fields.fetch(cells) if cells else ())
        return [
            self._tables[name].fetch(name.removeprefix(POINTS), span)
            if name in self._tables
            else next(fields)
            for name, span in wanted
        ]

"""Helper process that reads HDF5 and JSON files with openPMD-api.

    python -m workflow.streams.hdf5_main FD

It serves requests from `hdf5_reader.py`. A damaged file can crash openPMD-api; with a separate
process the reader survives and raises DataError.

    ("open", path)               -> ("opened",)
    ("next",)                    -> ("iteration", ApiContents) or ("end",)
    ("spans", variable)          -> ("spans", [(start, count), ...])
    ("fetch", [(variable, span), ...]) -> ("arrays", [(shape, dtype), ...]), then the bytes
    ("release",), ("close",)     -> ("done",)
    any failure                  -> ("error", message)
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.connection import Connection
from typing import Any

import numpy as np
import openpmd_api as io

from workflow.streams.hdf5_reader import ApiContents
from workflow.streams.openpmd.step import Span
from workflow.types import Array

SCALAR = io.Mesh_Record_Component.SCALAR


class ApiServer:
    """Serves requests for the open file and its current iteration."""

    def __init__(self) -> None:
        self._series: Any = None
        self._iterations: Iterator[Any] = iter(())
        self._held: Any = None
        self._components: dict[str, Any] = {}

    def open(self, path: str) -> tuple[Any, ...]:
        self.close()
        self._series = io.Series(path, io.Access.read_linear, '{"defer_iteration_parsing": true}')
        self._iterations = iter(self._series.read_iterations())
        return ("opened",)

    def next(self) -> tuple[Any, ...]:
        self.release()
        held = next(self._iterations, None)
        if held is None:
            return ("end",)
        self._held = held
        number = int(held.iteration_index)
        contents = ApiContents(number=number, base=f"/data/{number}/")
        self._walk(contents)
        return ("iteration", contents)

    def _walk(self, contents: ApiContents) -> None:
        base, held = contents.base, self._held
        _collect_attributes(contents, "/", self._series)
        _collect_attributes(contents, base, held)
        meshes, particles = (_folder(self._series, kind) for kind in ("meshes", "particles"))
        _collect_attributes(contents, base + meshes, held.meshes)
        for name, mesh in held.meshes.items():
            self._record(contents, base + meshes + name, mesh)
        _collect_attributes(contents, base + particles, held.particles)
        for kind, species in held.particles.items():
            path = base + particles + kind
            _collect_attributes(contents, path + "/", species)
            for name, record in species.items():
                self._record(contents, f"{path}/{name}", record)
            for name, record in species.particle_patches.items():
                self._record(contents, f"{path}/particlePatches/{name}", record)
        if self._series.has_rank_table_read:
            table = self._series.get_rank_table(collective=False)
            contents.hosts = [table[rank] for rank in sorted(table)]

    def _record(self, contents: ApiContents, path: str, record: Any) -> None:
        _collect_attributes(contents, path + "/", record)
        for name, component in record.items():
            full = path if name == SCALAR else f"{path}/{name}"
            _collect_attributes(contents, full + "/", component)
            if getattr(component, "constant", False):
                continue  # fully described by the attributes `value` and `shape`
            contents.variables[full] = tuple(int(n) for n in component.shape)
            contents.itemsizes[full] = component.dtype.itemsize
            self._components[full] = component

    def spans(self, variable: str) -> tuple[Any, ...]:
        chunks = self._components[variable].available_chunks()
        return ("spans", [(tuple(c.offset), tuple(c.extent)) for c in chunks])

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        loads = []
        for name, (start, count) in wanted:
            component = self._components[name]
            if 0 in count:
                loads.append(np.zeros(count, component.dtype))
            elif isinstance(component, io.Patch_Record_Component):
                loads.append(component.load())  # patches load only in full
            else:
                loads.append(component.load_chunk(list(start), list(count)))
        self._series.flush()
        return [
            _part(array, self._components[name], span)
            for array, (name, span) in zip(loads, wanted, strict=True)
        ]

    def release(self) -> tuple[Any, ...]:
        self._components.clear()
        if self._held is not None:
            held, self._held = self._held, None
            held.close()
        return ("done",)

    def close(self) -> tuple[Any, ...]:
        self.release()
        self._iterations, series, self._series = iter(()), self._series, None
        if series is not None:
            series.close()
        return ("done",)


def _part(loaded: Array, component: Any, span: Span) -> Array:
    """Extract the requested span; particle patches were loaded in full."""
    start, count = span
    if isinstance(component, io.Patch_Record_Component):
        loaded = loaded[start[0] : start[0] + count[0]]
    return np.ascontiguousarray(loaded).reshape(count)


def _folder(series: Any, kind: str) -> str:
    """Return the path of meshes or particles relative to an iteration."""
    attribute = f"{kind}Path"
    said = series.get_attribute(attribute) if attribute in series.attributes else kind
    return str(said).strip("/") + "/"


def _collect_attributes(contents: ApiContents, prefix: str, thing: Any) -> None:
    """Copy attributes into `contents` as strings, string lists or arrays of their own dtype."""
    dtypes = thing.attribute_dtypes
    for name in thing.attributes:
        value = thing.get_attribute(name)
        texts = isinstance(value, str) or (isinstance(value, list) and isinstance(value[0], str))
        contents.attributes[prefix + name] = value if texts else np.asarray(value, dtypes[name])


def serve(connection: Connection) -> None:
    """Serve requests until the connection closes."""
    server = ApiServer()
    calls: dict[str, Callable[..., Any]] = {
        "open": server.open,
        "next": server.next,
        "spans": server.spans,
        "fetch": server.fetch,
        "release": server.release,
        "close": server.close,
    }
    while True:
        try:
            name, *arguments = connection.recv()
        except EOFError:
            return
        try:
            answer = calls[name](*arguments)
        except Exception as e:  # the reader turns any library error into a DataError
            connection.send(("error", f"{type(e).__name__}: {e}"))
            continue
        if name != "fetch":
            connection.send(answer)
            continue
        connection.send(("arrays", [(a.shape, a.dtype.str) for a in answer]))
        for array in answer:
            if array.size:
                connection.send_bytes(array.reshape(-1).view(np.uint8).data)


if __name__ == "__main__":
    serve(Connection(int(sys.argv[1])))

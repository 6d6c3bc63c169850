"""Helper process that reads files with openPMD-api or, for HDF5, with h5py if it is installed.

    python -m workflow.streams.hdf5_main FD

It serves requests from `hdf5_reader.py`. A damaged file can crash the library; with a separate
process the reader survives and raises DataError.

    ("open", path, options)      -> ("opened",)
    ("next",)                    -> ("iteration", ApiContents), ("skipped", why) or ("end",)
    ("spans", variable)          -> ("spans", [(start, count), ...])
    ("fetch", [(variable, span), ...]) -> ("arrays", [(shape, dtype), ...]), then the bytes
    ("release",), ("close",)     -> ("done",)
    any failure                  -> ("error", message)
"""

from __future__ import annotations

import json
import os
import re
import sys
import tempfile
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np
import openpmd_api as io

from workflow.streams.bp_files import remove_profile
from workflow.streams.hdf5_reader import ApiContents
from workflow.streams.openpmd.step import Span
from workflow.types import Array

SCALAR = io.Mesh_Record_Component.SCALAR
SKIP_REPORT = re.compile(r"(?im)^.*skip.*(?:\n(?:Read Error|Object type|Error type|Further).*)*")


class ApiServer:
    """Serves requests for the open file and its current iteration."""

    def __init__(self) -> None:
        self._series: Any = None
        self._path = Path()
        self._iterations: Iterator[Any] = iter(())
        self._held: Any = None
        self._components: dict[str, Any] = {}
        self._replies: deque[tuple[Any, ...]] = deque()
        self._warnings: list[str] = []

    def open(
        self, path: str, *, random_access: bool = False, unclosed: bool = False
    ) -> tuple[Any, ...]:
        self.close()
        self._path = Path(path)
        if unclosed:
            raise ValueError("it is truncated, or its writer did not close it")
        # Otherwise a species is left out if its constants have shape [1], as FBPIC's do.
        os.environ["OPENPMD_VERIFY_HOMOGENEOUS_EXTENTS"] = "0"
        access = io.Access.read_only if random_access else io.Access.read_linear
        with self._collecting_warnings():
            self._series = io.Series(path, access, json.dumps({"defer_iteration_parsing": True}))
            self._iterations = iter(self._series.read_iterations())
        return ("opened",)

    @contextmanager
    def _collecting_warnings(self) -> Iterator[None]:
        """Capture standard error, the only place where openPMD-api says what it leaves out."""
        with tempfile.TemporaryFile() as file:
            original = os.dup(2)
            os.dup2(file.fileno(), 2)
            try:
                yield
            finally:
                os.dup2(original, 2)
                os.close(original)
            file.seek(0)
            text = file.read().decode(errors="replace")
        for report in SKIP_REPORT.findall(text):
            words = "openPMD-api: " + " ".join(re.sub(r"'0x\w+'", "", report).split())
            if "read iteration" in words.lower():
                self._replies.append(("skipped", words))
            else:
                self._warnings.append(words)

    def next(self) -> tuple[Any, ...]:
        if not self._replies:
            with self._collecting_warnings():
                reply = self._advance()
            if reply[0] == "iteration":
                reply[1].warnings, self._warnings = self._warnings, []
            self._replies.append(reply)
        return self._replies.popleft()

    def _advance(self) -> tuple[Any, ...]:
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
            remove_profile(self._path)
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
        if isinstance(value, list) and not value:
            continue
        texts = isinstance(value, str) or (isinstance(value, list) and isinstance(value[0], str))
        contents.attributes[prefix + name] = value if texts else np.asarray(value, dtypes[name])


def _server_for(path: Path) -> Any:
    if path.is_dir() or path.suffix == ".json" or find_spec("h5py") is None:
        return ApiServer()
    from workflow.streams.hdf5_file import Hdf5Server

    return Hdf5Server()


def serve(connection: Connection) -> None:
    """Serve requests until the connection closes."""
    server: Any = ApiServer()
    while True:
        try:
            name, *arguments = connection.recv()
        except EOFError:
            return
        try:
            if name == "open":
                with suppress(Exception):  # a damaged file must not cost the next one
                    server.close()
                path, *options = arguments
                server = _server_for(Path(path))
                answer = server.open(path, **dict(*options))
            else:
                answer = getattr(server, name)(*arguments)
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

"""Read JSON and BP files with openPMD-api. Only a helper process may import this."""

from __future__ import annotations

import json
import os
import re
import tempfile
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import openpmd_api as io

from workflow.data.types import Array
from workflow.streams.files.bp import remove_profile
from workflow.streams.hdf5.contents import ApiContents, Skipped
from workflow.streams.openpmd.step import Span
from workflow.system.processes import STDERR

SCALAR = io.Mesh_Record_Component.SCALAR
SKIP_REPORT = re.compile(r"(?im)^.*skip.*(?:\n(?:Read Error|Object type|Error type|Further).*)*")


class OpenPmdApiFile:
    """An `OpenFile`. See `FileClient.open` for the arguments."""

    def __init__(self, path: Path, *, unclosed: bool, random_access: bool) -> None:
        self._path = path
        self._held: Any = None
        self._components: dict[str, Any] = {}
        self._results: deque[ApiContents | Skipped | None] = deque()  # for the next calls of `next`
        self._warnings: list[str] = []
        if unclosed:
            raise ValueError("it is truncated, or its writer did not close it")
        # Otherwise a species is left out if its constants have shape [1], as FBPIC's do.
        os.environ["OPENPMD_VERIFY_HOMOGENEOUS_EXTENTS"] = "0"
        access = io.Access.read_only if random_access else io.Access.read_linear
        options = json.dumps({"defer_iteration_parsing": True})
        with self._collecting_warnings():
            self._series: Any = io.Series(str(path), access, options)
            self._iterations: Iterator[Any] = iter(self._series.read_iterations())

    @contextmanager
    def _collecting_warnings(self) -> Iterator[None]:
        """Capture standard error, the only place where openPMD-api says what it leaves out."""
        with tempfile.TemporaryFile() as file:
            original = os.dup(STDERR)
            os.dup2(file.fileno(), STDERR)
            try:
                yield
            finally:
                os.dup2(original, STDERR)
                os.close(original)
            file.seek(0)
            text = file.read().decode(errors="replace")
        for report in SKIP_REPORT.findall(text):
            message = "openPMD-api: " + " ".join(re.sub(r"'0x\w+'", "", report).split())
            if "read iteration" in message.lower():
                self._results.append(Skipped(message))
            else:
                self._warnings.append(message)

    def next(self) -> ApiContents | Skipped | None:
        if not self._results:
            with self._collecting_warnings():
                contents = self._advance()
            if contents is not None:
                contents.warnings = self._warnings
                self._warnings = []
            self._results.append(contents)  # after the iterations that were skipped on the way
        return self._results.popleft()

    def _advance(self) -> ApiContents | None:
        self.release()
        held = next(self._iterations, None)
        if held is None:
            return None
        self._held = held
        number = int(held.iteration_index)
        contents = ApiContents(number=number, base=f"/data/{number}/")
        self._walk(contents)
        return contents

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

    def spans(self, variable: str) -> list[Span]:
        chunks = self._components[variable].available_chunks()
        return [(tuple(chunk.offset), tuple(chunk.extent)) for chunk in chunks]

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

    def release(self) -> None:
        self._components.clear()
        held = self._held
        self._held = None
        if held is not None:
            held.close()

    def close(self) -> None:
        self.release()
        self._iterations = iter(())
        self._series.close()
        remove_profile(self._path)


def _part(loaded: Array, component: Any, span: Span) -> Array:
    """Extract the requested span; particle patches were loaded in full."""
    start, count = span
    if isinstance(component, io.Patch_Record_Component):
        loaded = loaded[start[0] : start[0] + count[0]]
    return np.ascontiguousarray(loaded).reshape(count)


def _folder(series: Any, kind: str) -> str:
    """Return the path of meshes or particles relative to an iteration."""
    attribute = f"{kind}Path"
    path = series.get_attribute(attribute) if attribute in series.attributes else kind
    return str(path).strip("/") + "/"


def _collect_attributes(contents: ApiContents, prefix: str, thing: Any) -> None:
    """Copy attributes into `contents` as strings, string lists or arrays of their own dtype."""
    dtypes = thing.attribute_dtypes
    for name in thing.attributes:
        value = thing.get_attribute(name)
        if isinstance(value, list) and not value:
            continue
        texts = isinstance(value, str) or (isinstance(value, list) and isinstance(value[0], str))
        contents.attributes[prefix + name] = value if texts else np.asarray(value, dtypes[name])

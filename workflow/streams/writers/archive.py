"""Append iterations to an archive that plain zarr can open."""

from __future__ import annotations

import json
import logging
import math
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from workflow.data.types import Array, Frame, Missed, Series
from workflow.errors import ConfigError, DataError, StreamError
from workflow.streams.archive.array import ChunkCompression, GrowingArray, checked_type
from workflow.streams.archive.log import (
    NOTE,
    LogEntry,
    LogWriter,
    VariableExtent,
    safe_path,
    to_json_value,
)
from workflow.streams.openpmd.layout import build_layout, rank_table
from workflow.streams.openpmd.schema import RANK_TABLE, GlobalArray, Layout
from workflow.streams.openpmd.step import Span
from workflow.streams.sst.presence import WriterStatusFile
from workflow.streams.writers.context import WriterContext

log = logging.getLogger(__name__)

COMPRESSIONS = ("lz4", "zstd", "none")  # zstd: a tenth smaller for twice the time
MARK = {"billow_archive": 1}  # in the root's attributes
SETTLE_S = 1.0  # interval between updates of the shapes in zarr.json


class ArchiveWriter(WriterContext):
    """A `StreamWriter` for Zarr archives.

    Only `close` marks the archive complete. The context manager closes on success and abandons on
    error.

    Args:
        path: Folder to create. It must not exist, because an archive has a single writer.
        series: Metadata shared by all iterations; may be None if only `put_layout` is used.
        parameters: compression ("lz4", "zstd" or "none") and level ("1" to "9").

    Raises:
        ConfigError: The path exists or a parameter is invalid.
        StreamError: The folder cannot be written.
    """

    def __init__(
        self, path: Path | str, series: Series | None, *, parameters: Mapping[str, str]
    ) -> None:
        self._root, self._series = Path(path), series
        self._compression = _compression(parameters)
        if self._root.exists():
            raise ConfigError(
                f"{path} already exists. Choose a new path for the archive, or remove it."
            )
        self._arrays: dict[tuple[str, np.dtype[Any], tuple[int, ...] | None], GrowingArray] = {}
        self._names: dict[Any, str] = {}
        self._groups: set[Path] = set()  # groups whose attributes are written
        self._settled_at = -math.inf  # time.monotonic()
        self._began = time.monotonic()
        self._stats = dict.fromkeys(("iterations", "bytes", "bytes_on_disk", "blocked_s"), 0.0)
        self._stats["last_iteration"] = -1.0
        try:
            self._root.parent.mkdir(parents=True, exist_ok=True)
            self._root.mkdir()
            _write_group(self._root, MARK)
            self._iterations = GrowingArray(
                self._root,
                "iterations",
                dtype=np.dtype("<u8"),
                row=None,
                expect=0,
                compression=self._compression,
                attributes={},
            )
            self._status_file = WriterStatusFile(file=self._root / NOTE)
            self._status_file.write("open")
            self._log: LogWriter | None = LogWriter(self._root)
        except OSError as e:
            raise StreamError(f"{path}: cannot be opened for writing: {e}") from e

    def put(self, frames: Sequence[Frame]) -> None:
        """Append one iteration. Readers see it only once it is complete."""
        assert self._series is not None, "put() requires a series"
        self.put_layout(build_layout(self._series, frames, "variable_based"))

    def put_layout(self, layout: Layout, *, written_s: float | None = None) -> None:
        """Append one iteration from its layout.

        Args:
            layout: The iteration, with the names of a variable-based series.
            written_s: Unix time of its arrival, or NaN if unknown. Defaults to now.
        """
        if self._log is None:
            raise StreamError("the archive is closed; put() cannot be called after close().")
        began = time.monotonic()
        layout = replace(layout, variables=_without_bool(layout.variables))
        for name, array in layout.variables.items():
            checked_type(array.dtype, safe_path(name))
        tables = {n: a for n, a in layout.variables.items() if _is_table(n, a)}
        if layout.hosts:
            tables[RANK_TABLE] = rank_table([host or "" for host in layout.hosts])
        try:
            arrays, spans = self._append_arrays(layout, tables)
            written = self._iterations.extend(np.array([layout.iteration], "<u8"))[1]
            written += self._log.append(
                LogEntry(
                    iteration=layout.iteration,
                    written_s=time.time() if written_s is None else written_s,
                    attributes=layout.attributes,
                    tables={n: assemble_blocks(a) for n, a in tables.items()},
                    arrays=arrays,
                    spans=spans,
                )
            )
            if time.monotonic() - self._settled_at > SETTLE_S:
                self._settle()
        except OSError as e:
            self.abandon()
            raise StreamError(f"{self._root}: cannot be written: {e}") from e
        self._stats["iterations"] += 1
        self._stats["last_iteration"] = float(layout.iteration)
        self._stats["bytes_on_disk"] += written
        self._stats["bytes"] += sum(
            block.nbytes for array in layout.variables.values() for _, block in array.blocks
        )
        self._stats["blocked_s"] += time.monotonic() - began

    def _append_arrays(
        self, layout: Layout, tables: Collection[str]
    ) -> tuple[dict[str, VariableExtent], tuple[tuple[Span, ...], ...]]:
        """Append all variables except tables; return their extents and block spans."""
        parts: dict[str, VariableExtent] = {}
        known: dict[tuple[Span, ...], int] = {}
        ordinal = int(self._stats["iterations"])
        for name, variable in layout.variables.items():
            if name in tables:
                continue
            span = tuple((start, block.shape) for start, block in variable.blocks)
            where, array = self._array(name, variable, layout.attributes)
            content = assemble_blocks(variable)
            if len(variable.shape) == 1:
                at, written = array.extend(content)
            else:
                at, written = array.put_row(ordinal, content)
            self._stats["bytes_on_disk"] += written
            parts[name] = VariableExtent(
                array=where, at=at, shape=variable.shape, spans=known.setdefault(span, len(known))
            )
        return parts, tuple(known)

    def _array(
        self, name: str, variable: GlobalArray, attributes: Mapping[str, Any]
    ) -> tuple[str, GrowingArray]:
        """Return a variable's path and array. A new dtype or mesh shape starts a new array."""
        dtype = checked_type(variable.dtype, name)
        row = None if len(variable.shape) == 1 else variable.shape
        key = (name, dtype, row)
        if key not in self._arrays:
            path, taken = safe_path(name), set(self._names.values())
            n = 2
            while path in taken:
                path, n = f"{safe_path(name)}.{n}", n + 1
            self._names[key] = path
            self._arrays[key] = GrowingArray(
                self._root,
                path,
                dtype=dtype,
                row=row,
                expect=variable.shape[0],
                compression=self._compression,
                attributes=_below(name, attributes),
            )
            self._describe_groups(name, self._root / path, attributes)
        return self._names[key], self._arrays[key]

    def _describe_groups(self, name: str, folder: Path, attributes: Mapping[str, Any]) -> None:
        """Write the attributes of a new array's parent groups for plain zarr readers.

        Groups and arrays keep their first iteration's attributes; the log has every iteration's.
        """
        while folder != self._root:
            name, folder = name.rpartition("/")[0], folder.parent
            if folder not in self._groups:
                self._groups.add(folder)
                mark = MARK if folder == self._root else {}
                _write_group(folder, mark | _below(name, attributes))

    def _settle(self) -> None:
        """Make all appended data visible to plain zarr."""
        for array in (self._iterations, *self._arrays.values()):
            array.settle()
        self._settled_at = time.monotonic()

    def missed(self) -> Sequence[Missed]:
        """Return an empty sequence: an archive keeps every iteration."""
        return ()

    def stop_waiting(self) -> None:
        """Do nothing: an archive never waits for readers."""

    def close(self) -> None:
        """Close the archive. Readers see ENDED."""
        self._end("closed")

    def abandon(self) -> None:
        """Abort the archive. Readers see PRODUCER_LOST, as if the process had been killed."""
        self._end("abandoned")

    def _end(self, how: str) -> None:
        if self._log is not None:
            self._log.close()
            self._log = None
            try:
                self._settle()
                self._status_file.write(how)
            except OSError as e:  # its readers see PRODUCER_LOST when this process is gone
                log.warning("%s: cannot finalise the archive: %s", self._root, e)

    def stats(self) -> Mapping[str, float]:
        """Return iterations, bytes, bytes_on_disk, blocked_s (in put), last_iteration, wall_s."""
        return {**self._stats, "wall_s": time.monotonic() - self._began}


def _compression(parameters: Mapping[str, str]) -> ChunkCompression:
    unknown = set(parameters) - {"compression", "level"}
    name, level = parameters.get("compression", "lz4"), parameters.get("level", "1")
    if unknown or name not in COMPRESSIONS or str(level) not in set("123456789"):
        raise ConfigError(
            f"archive: the valid parameters are compression ({', '.join(COMPRESSIONS)}) and level "
            f"(1 to 9), got {dict(parameters)}."
        )
    return ChunkCompression(name=name, level=int(level))


def drop_unsupported(layout: Layout) -> dict[str, str]:
    """Remove the entries that an archive cannot store, and return {name: reason}."""
    reasons = {}
    for name, array in _without_bool(layout.variables).items():
        try:
            checked_type(array.dtype, safe_path(name))
        except DataError as e:
            reasons[name] = str(e)
            del layout.variables[name]
    for name, value in list(layout.attributes.items()):
        try:
            to_json_value(value)
        except DataError as e:
            reasons[name] = str(e)
            del layout.attributes[name]
    return reasons


def _without_bool(variables: Mapping[str, GlobalArray]) -> dict[str, GlobalArray]:
    return {n: a.astype(np.dtype("u1")) if a.dtype.kind == "b" else a for n, a in variables.items()}


def _is_table(name: str, array: GlobalArray) -> bool:
    """Return whether a variable is stored in the log: patches, scalars and empty meshes."""
    no_cells = len(array.shape) > 1 and 0 in array.shape
    return "/particlePatches/" in name or not array.shape or no_cells


def _below(path: str, attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the JSON-representable attributes of a group or array."""
    found = {n.rpartition("/")[2]: v for n, v in attributes.items() if n.rpartition("/")[0] == path}
    plain = {n: v if isinstance(v, (str, list)) else np.asarray(v) for n, v in found.items()}
    return {
        name: value.tolist() if isinstance(value, np.ndarray) else value
        for name, value in plain.items()
        if not isinstance(value, np.ndarray)
        or (value.dtype.kind in "iufb" and np.isfinite(value).all())
    }


def _write_group(folder: Path, attributes: Mapping[str, Any]) -> None:
    about = {"zarr_format": 3, "node_type": "group", "attributes": attributes}
    (folder / "zarr.json").write_text(json.dumps(about))


def assemble_blocks(variable: GlobalArray) -> Array:
    """Assemble a variable's blocks into one array, filling gaps with zeros."""
    dtype = variable.dtype.newbyteorder("<")
    if len(variable.blocks) == 1 and variable.blocks[0][1].shape == variable.shape:
        return np.ascontiguousarray(variable.blocks[0][1], dtype).reshape(variable.shape)
    covered = sum(math.prod(block.shape) for _, block in variable.blocks)
    make = np.empty if covered == math.prod(variable.shape) else np.zeros
    whole = make(variable.shape, dtype)
    for start, block in variable.blocks:
        whole[tuple(slice(s, s + n) for s, n in zip(start, block.shape, strict=True))] = block
    return whole

"""ADIOS2 bindings, shared engine settings, and access to a reader's open step.

This package translates ADIOS2 errors into Billow's. It relies on the following behaviour, measured
with adios2 2.12.1:

- Open, EndStep and PerformGets hold the GIL while they wait, so each end of an SST stream needs its
  own process.
- An attribute cannot be modified, but it can be removed and redefined; readers see the new value.
- By default SST pushes the entire step to every reader. If the reader sets `SpeculativePreloadMode`
  OFF, only requested data are sent: one request per contiguous range, with many in flight.
- SST binds its port on all interfaces; `NetworkInterface` selects only the advertised address.
  `guard` confines the ports of a local stream.

adios2 is imported with PyTorch hidden. Its optional torch import is of no use here, and costs each
process 0.5 s, about 200 MiB and a slow exit.
"""

from __future__ import annotations

import math
import os
import re
import socket
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import lru_cache
from operator import itemgetter
from typing import Any

import numpy as np

from workflow.data.types import Array
from workflow.errors import ConfigError, DataError, StreamBroken, StreamError
from workflow.streams.adios.index import CHANGED, INDEX, IndexCache
from workflow.streams.backpressure import queue_limit
from workflow.streams.layouts.store import slices
from workflow.streams.openpmd.schema import PATCHES, RANK_TABLE
from workflow.streams.openpmd.step import (
    Span,
    StreamWarnings,
    copy_blocks,
    fill_unwritten,
    is_covered,
)
from workflow.system.network import INTERFACE
from workflow.system.process import channel

DTYPES = {
    "char": "i1",
    "float": "f4",
    "double": "f8",
    "float complex": "c8",
    "double complex": "c16",
    **{f"int{bits}_t": f"i{bits // 8}" for bits in (8, 16, 32, 64)},
    **{f"uint{bits}_t": f"u{bits // 8}" for bits in (8, 16, 32, 64)},
}

NO_ADIOS2 = (
    "Streams and BP files need ADIOS2 2.12 or later with its Python package. Its wheels are for "
    "x86-64. Elsewhere, load your site's module, or compile it with: pip install adios2"
)
WRITER_GONE = "Writer failed before returning data"  # SST's error text
AT_ONCE = (
    256  # requests in flight; SST searches them all for each reply, so 12,000 are 4 times slower
)
UNWRITTEN = 2**64 - 1  # marks the entries of a patch table that no rank has written
AT_ONCE_BYTES = 2**22  # in flight; SST copies them through buffers that should fit the cache
ROUTES = ("NetworkInterface", "DataInterface", "ControlInterface")


def _import_without_torch() -> tuple[Any, Any]:
    hidden = "torch" not in sys.modules
    if hidden:
        modules: dict[str, Any] = sys.modules
        modules["torch"] = None  # an import of it now fails
    try:
        import adios2
        import adios2.bindings
    except ModuleNotFoundError as e:
        raise ConfigError(NO_ADIOS2) from e
    finally:
        if hidden:
            del sys.modules["torch"]
    return adios2, adios2.bindings


adios2, bindings = _import_without_torch()
os.environ.setdefault("HOME", os.path.expanduser("~"))  # ADIOS2 crashes without it


def loopback() -> str:
    """Return the name of the loopback interface."""
    names = [name for _, name in socket.if_nameindex()]
    return next((name for name in names if name.startswith("lo")), "lo")


def sst_parameters(
    parameters: Mapping[str, str], *, writer: bool, interface: str | None = None
) -> dict[str, str]:
    """Add Billow's defaults to SST parameters, and validate a writer's queue limit.

    The interface to advertise defaults to $BILLOW_INTERFACE, then `interface`, then the loopback.
    """
    chosen = {str(k): str(v) for k, v in parameters.items()}
    chosen.setdefault("DataTransport", "WAN")
    if writer:
        chosen.setdefault("QueueLimit", "2")
        chosen.setdefault("QueueFullPolicy", "Block")
        chosen.setdefault("RendezvousReaderCount", "1")
        queue_limit(chosen, 2)
    else:
        chosen.setdefault("SpeculativePreloadMode", "OFF")
    chosen.pop("unbounded", None)  # Billow's option, unknown to ADIOS2
    if not any(name in chosen for name in ROUTES):
        chosen["NetworkInterface"] = os.environ.get(INTERFACE) or interface or loopback()
    return chosen


def error_message(error: Exception) -> str:
    """Return an engine error as one line without colour codes."""
    text = re.sub(r"\x1b\[[0-9;]*m", "", str(error))
    return " ".join(text.split())[:300]


class _Ended:
    """Replaces the engine after a step. It then shows a later step, or its memory is freed."""

    def __getattr__(self, name: str) -> Any:
        raise StreamError("This iteration is released. Read its data and metadata before that.")


class EngineStep:
    """The `StreamStep` of an open ADIOS2 engine.

    `recall` caches metadata from earlier steps; use one per stream. `decompress` replaces `fetch`
    for data that this ADIOS2 build cannot decompress.
    """

    def __init__(
        self,
        io: Any,
        engine: Any,
        notices: StreamWarnings,
        recall: IndexCache,
        decompress: Callable[[Sequence[tuple[str, Span]]], list[Array]] | None = None,
    ) -> None:
        self._decompress = decompress
        self._compressor = ""  # that the engine was found to lack
        self._broken = ""  # why the engine must not be asked for data again
        self._abandoned: list[Array] = []  # buffers of a failed transfer, which the engine may fill
        self._io, self._engine, self._warnings, self._cache = io, engine, notices, recall
        self.bytes_read = 0
        self._small: dict[str, Array] = {}  # variables whose values are known without a transfer
        self._spans: dict[str, list[Span]] = {}
        self._writers: dict[str, list[int]] = {}
        self._fully_written: dict[str, bool] = {}  # whether every element of a variable was written
        recall.turn(engine.CurrentStep(), self._query_attribute(CHANGED))
        found = recall.read(self._query_attribute(INDEX))
        if found is None:
            self._variables = self._query_shapes()
            found = recall.read(self._query_attribute(INDEX))
        self._indexed = found is not None
        if found is not None:
            self._variables, self._small = found

    def end(self) -> None:
        """Make later queries of the engine raise StreamError."""
        self._io = self._engine = _Ended()

    def _query_shapes(self) -> dict[str, tuple[int, ...]]:
        """Query the engine for the shapes of all numeric variables."""
        shapes: dict[str, tuple[int, ...]] = {}
        types: dict[str, np.dtype[Any]] = {}
        for name, facts in self._io.AvailableVariables().items():
            shape = _shape(facts["Shape"])
            if facts["Type"] not in DTYPES:
                self._warnings.warn(
                    name,
                    f"{name} is of type {facts['Type']}, which is not a NumPy numeric type; it is "
                    "skipped",
                )
            elif not shape and facts["SingleValue"] != "true":
                self._note_local(name)
            else:
                shapes[name], types[name] = shape, np.dtype(DTYPES[facts["Type"]])
        self._cache.learn(types, shapes)
        return shapes

    def _note_local(self, name: str) -> None:
        self._warnings.warn(
            name,
            f"{name} is a local array with no global shape; it is skipped without source.layout",
        )

    def variables(self) -> Collection[str]:
        return self._variables.keys()

    def attributes(self) -> Collection[str]:
        if not self._cache.names:
            self._cache.names.update(self._io.AvailableAttributes())
        return self._cache.names

    def attribute(self, name: str) -> Any:
        cached = self._cache.attribute_values
        if name not in cached:
            cached[name] = self._query_attribute(name)
        return cached[name]

    def _query_attribute(self, name: str) -> Any:
        attribute = self._io.InquireAttribute(name)
        if not attribute:
            return None
        if attribute.Type() == "string":
            texts = attribute.DataString()
            return texts[0] if len(texts) == 1 else list(texts)
        if attribute.Type() == "long double":  # the bindings expose it only as text
            self._warnings.warn(
                name,
                f"{name} is a long double, which the ADIOS2 Python bindings read to only six "
                "digits; write it as double",
            )
            text = self._io.AvailableAttributes()[name]["Value"]
            return np.array([float(word) for word in text.strip("{} ").split(",")])
        data = np.array(attribute.Data())  # copy: the engine frees its memory after the step
        data.flags.writeable = False  # cached and shared between callers
        return data.reshape(()) if attribute.SingleValue() else data

    def shape(self, variable: str) -> tuple[int, ...]:
        return self._variables[variable]

    def itemsize(self, variable: str) -> int:
        return self._cache.itemsize(variable)

    def spans(self, variable: str) -> list[Span]:
        if variable not in self._spans:
            try:
                blocks = self._engine.BlocksInfo(variable, self._engine.CurrentStep())
            except UnicodeDecodeError:  # the bindings decode min and max of byte arrays as text
                blocks = []
            except Exception as e:
                raise DataError(f"{variable}: its blocks are unreadable: {error_message(e)}") from e
            texts = tuple(map(itemgetter("Start", "Count", "WriterID"), blocks))
            spans, writers = _parse_blocks(texts)
            self._spans[variable] = [*spans]
            self._writers[variable] = [*writers]
        return self._spans[variable]

    def writers(self, variable: str) -> list[int]:
        self.spans(variable)
        return self._writers[variable]

    def _allocate(self, name: str, start: Sequence[int], count: Sequence[int], kind: str) -> Array:
        """Allocate the buffer for a selection, filled with NaN if any of it was not written."""
        if not count or 0 in count or self._is_fully_written(name):
            return channel.empty(count, DTYPES[kind])
        if is_covered(start, count, self.spans(name)):
            return channel.empty(count, DTYPES[kind])
        nothing = fill_unwritten(name, count, np.dtype(DTYPES[kind]))
        record = re.sub(r"/\d+/", "/", name)  # the same in every iteration
        self._warnings.warn(f"holes {record}", f"{name}: elements never written are read as NaN")
        return nothing

    def _is_fully_written(self, name: str) -> bool:
        """Return whether a variable is fully written, as is always true in an indexed step."""
        if self._indexed:
            return True
        if name not in self._fully_written:
            shape, blocks = self._variables[name], self.spans(name)
            self._fully_written[name] = not blocks or _covers(shape, tuple(blocks))
        return self._fully_written[name]

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        if all(name in self._small for name, _ in wanted):
            return [self._small[name][slices(span)].copy() for name, span in wanted]
        if self._broken:
            raise StreamBroken(self._broken)
        if self._compressor:
            return self._fetch_compressed(wanted)
        # BP4 retries a failed deferred read in every later call, which would end the stream.
        mode = bindings.Mode.Sync if self._engine.Type() == "BP4Reader" else bindings.Mode.Deferred
        arrays = []
        tables: dict[str, Array] = {}
        pending = pending_bytes = 0
        try:
            for name, (start, count) in wanted:
                variable = self._io.InquireVariable(name)
                if not variable:
                    raise DataError(f"missing: {name}")
                if variable.Type() not in DTYPES:
                    raise DataError(f"{name} has the non-numeric type {variable.Type()}")
                if f"/{PATCHES}/" in name and variable.Type() == "uint64_t":
                    # Each entry is a block, so this is faster than a look at the blocks.
                    array = tables[name] = np.full(count, UNWRITTEN, np.uint64)
                else:
                    array = self._allocate(name, start, count, variable.Type())
                arrays.append(array)
                for corner, part in self._transfers(start, array):
                    if count:
                        variable.SetSelection((corner, part.shape))
                    self._engine.Get(variable, part, mode)
                    pending_bytes += part.nbytes
                    pending += part.size if name in tables else 1  # a request for each block
                    if pending >= AT_ONCE or pending_bytes >= AT_ONCE_BYTES:
                        self._engine.PerformGets()
                        pending = pending_bytes = 0
            self._engine.PerformGets()
        except DataError:
            self._abandoned += arrays
            raise
        except Exception as e:
            self._abandoned += arrays
            if WRITER_GONE in str(e):
                self._broken = f"its producer died during a transfer: {error_message(e)}"
                raise StreamBroken(self._broken) from e
            if packed := re.search(r"didn't compile with (\w+) library", str(e)):
                self._compressor = packed[1]
                return self._fetch_compressed(wanted)
            raise DataError(error_message(e)) from e
        for name, table in tables.items():
            if UNWRITTEN in table and not self._is_fully_written(name):
                raise DataError(f"{name}: some of its elements were never written")
        self.bytes_read += sum(a.nbytes for a in arrays)
        return arrays

    def _transfers(
        self, start: tuple[int, ...], array: Array
    ) -> Iterator[tuple[tuple[int, ...], Array]]:
        """Yield the corner and the destination of each request for a selection.

        A stream buffers each request twice, so a large one is cut into slabs. That is done only for
        Billow's writers, because a compressed block would be transferred for each slab.
        """
        if array.nbytes <= AT_ONCE_BYTES or not self._indexed:
            if array.size:  # the engine rejects empty transfers
                yield start, array
            return
        rows = math.ceil(AT_ONCE_BYTES / array[:1].nbytes)
        for first in range(0, len(array), rows):
            yield (start[0] + first, *start[1:]), array[first : first + rows]

    def _fetch_compressed(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        try:
            if self._decompress is None:
                raise DataError("it cannot share a live stream")
            arrays = self._decompress(wanted)
        except DataError as e:
            message = (
                f"{wanted[0][0]}: compressed with {self._compressor}, which this ADIOS2 build "
                f"cannot decompress, and openPMD-api cannot read it instead ({e}). Write it "
                "uncompressed, or install an ADIOS2 build that has this compressor"
            )
            if wanted[0][0] != RANK_TABLE:
                self._warnings.warn("compressed", message)
            raise DataError(message) from e
        for i, (name, (start, count)) in enumerate(wanted):
            if count and not self._is_fully_written(name):
                whole = self._allocate(name, start, count, self._io.InquireVariable(name).Type())
                copy_blocks(arrays[i], whole, start, self.spans(name))
                arrays[i] = whole
        self.bytes_read += sum(a.nbytes for a in arrays)
        return arrays


class FlattenedEngine:
    """Presents a FlattenSteps file as one step. Reading it in streaming mode crashes ADIOS2."""

    def __init__(self, io: Any, path: str) -> None:
        self._engine = io.Open(path, bindings.Mode.ReadRandomAccess)
        statuses = iter([bindings.StepStatus.OK])
        self.BeginStep = lambda *_: next(statuses, bindings.StepStatus.EndOfStream)
        self.EndStep = lambda: None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._engine, name)


@lru_cache(maxsize=16)  # most variables share their blocks, and so do most steps
def _parse_blocks(
    blocks: tuple[tuple[str, str, str], ...],
) -> tuple[tuple[Span, ...], tuple[int, ...]]:
    """Return the spans and the writers, given the texts of each block's start, count and writer."""
    spans = tuple((_shape(start), _shape(count)) for start, count, _ in blocks)
    return spans, tuple(int(writer) for _, _, writer in blocks)


@lru_cache(maxsize=16)
def _covers(shape: tuple[int, ...], blocks: tuple[Span, ...]) -> bool:
    return is_covered((0,) * len(shape), shape, blocks)


def _shape(text: str) -> tuple[int, ...]:
    """Parse "48, 40" as (48, 40); a scalar has shape ()."""
    return tuple(int(n) for n in text.split(",") if n.strip())

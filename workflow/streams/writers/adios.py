"""Write SST streams and BP5 files.

Attributes are redefined only when their value changes. The engine still resends all of them in any
step in which one changes, such as the time.
"""

from __future__ import annotations

import json
import logging
import socket
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from workflow.data.types import Array, Frame, Missed, Series
from workflow.errors import ConfigError, StreamError
from workflow.streams.adios.engine import bindings, error_message, sst_parameters
from workflow.streams.adios.handshake import skip_handshakes
from workflow.streams.adios.identity import ReaderId
from workflow.streams.adios.index import (
    CHANGED,
    HOSTS,
    INDEX,
    build_index,
    encode_changed,
    has_holes,
)
from workflow.streams.adios.ownership import FolderClaim, claim_stream
from workflow.streams.backpressure import NOBODY
from workflow.streams.files.bp import checksums
from workflow.streams.openpmd.layout import build_layout
from workflow.streams.openpmd.schema import (
    GROUPS,
    JSON_SUFFIX,
    AttributeSet,
    Encoding,
    GlobalArray,
    Layout,
    VariableTypes,
    list_as_json,
    stored_type,
)
from workflow.streams.openpmd.step import DOOR
from workflow.streams.sst.access import reserve_contact
from workflow.streams.sst.contact import contact_name, writer_note_path
from workflow.streams.sst.presence import ReaderRegistry, WriterStatusFile
from workflow.streams.sst.tuning import NoDelaySockets, keep_freed_memory
from workflow.streams.writers.context import WriterContext

log = logging.getLogger(__name__)
OK = bindings.StepStatus.OK
NOTHING = GlobalArray(dtype=np.dtype(np.uint8), shape=(1,), blocks=(((0,), np.zeros(1, np.uint8)),))


class AdiosWriter(WriterContext):
    """A `StreamWriter` for ADIOS2.

    Opening an SST stream blocks the whole process until `RendezvousReaderCount` readers connect.
    It also tunes the process's sockets and allocator, so only Billow's own processes may do it.
    Only `close` ends the stream cleanly; a failed producer calls `abandon` or just exits. The
    context manager does whichever applies. See `open_writer` for the other arguments.

    Args:
        engine: "SST" or "BP5".
        series: May be None if only `put_layout` is used.
        waits_for_reader: Block in `put` while no reader is connected.
    """

    def __init__(
        self,
        engine: str,
        path: Path | str,
        series: Series | None,
        *,
        parameters: Mapping[str, str],
        encoding: Encoding,
        waits_for_reader: bool = False,
    ) -> None:
        self._series = series
        self._encoding = encoding
        self._is_file = engine != "SST"
        self._waits_for_reader = waits_for_reader
        self._hostname = socket.gethostname()
        self._date = time.strftime("%Y-%m-%d %H:%M:%S %z")
        self._missed: list[Missed] = []
        self._variables: dict[str, Any] = {}  # as the engine has defined them
        self._types = VariableTypes()
        self._last: Layout | None = None  # the previous iteration, without its arrays
        self._puts = 0
        self._step = 0  # also counts the empty steps that admit readers
        self._stats = dict.fromkeys(("iterations", "bytes", "blocked_s", "no_reader_s"), 0.0)
        self._stats["last_iteration"] = -1.0

        self._adios: Any = bindings.ADIOS()
        self._io: Any = self._adios.DeclareIO("writer")
        self._io.SetEngine(engine)
        self._attributes = AttributeWriter(self._io)
        if self._is_file:
            name = str(path)
            self._io.SetParameters({key: str(value) for key, value in parameters.items()})
            self._status_file = WriterStatusFile(file=Path(name) / "billow.writer")
        else:
            name = contact_name(path)
            self._io.SetParameters(sst_parameters(parameters, writer=True))
            self._status_file = writer_note_path(path)
        self._claim: FolderClaim | None = None
        self._dummy: ReaderId | None = None  # kept to the end, because closing it takes 0.1 s
        self._claim_path(path, name)
        if not self._is_file:
            keep_freed_memory()
        self._sockets = NoDelaySockets()
        self._began = time.monotonic()
        self._open_engine(path, name)
        self._stats["rendezvous_s"] = time.monotonic() - self._began

    def _claim_path(self, path: Path | str, name: str) -> None:
        """Raise StreamError unless this is the only writer of the path."""
        try:
            Path(name).parent.mkdir(parents=True, exist_ok=True)
            self._readers = ReaderRegistry(name)
            if self._is_file:
                self._claim = FolderClaim(Path(path))
                self._status_file.file.unlink(missing_ok=True)
            else:
                claim_stream(Path(path))
        except OSError as e:
            raise StreamError(f"{path}: cannot be opened for writing: {e}") from e

    def _open_engine(self, path: Path | str, name: str) -> None:
        """Open the file, or open the stream and wait for its initial readers."""
        try:
            if not self._is_file:
                self._dummy = ReaderId(self._io.Parameters())  # it confines the ports
                reserve_contact(name)
            self._engine: Any = self._io.Open(name, bindings.Mode.Write)
        except Exception as e:
            if not self._is_file:
                self._status_file.write("abandoned")  # frees the name
            self._forget()
            raise StreamError(f"{path}: cannot be opened for writing: {error_message(e)}") from e
        # Only now does a file's folder exist, or the contact that a stream's status names.
        self._status_file.write("open")
        if not self._is_file:
            self._readers.opened(int(self._io.Parameters()["RendezvousReaderCount"]))

    def put(self, frames: Sequence[Frame]) -> None:
        """Publish one iteration with one block per box, including boxes without particles.

        Args:
            frames: One per box, with box indices 0 to n - 1. A box's host may be "" (unknown) or
                None (this machine). The arrays may be modified as soon as this returns.

        Raises:
            DataError: The frames are inconsistent, or a dtype changed. Nothing was written.
            StreamError: The stream is closed, or the engine failed.
        """
        assert self._series is not None, "put() requires a series"
        layout = build_layout(self._series, frames, self._encoding, last=self._last)
        self._last = replace(layout, variables={})  # the caller may reuse the arrays' memory
        self.put_layout(layout, date=self._date)

    def put_layout(self, layout: Layout, *, date: str | None = None) -> None:
        """Publish one iteration with exactly the names, blocks and attributes of a layout.

        `date` is the date of the series, used if the layout has none.
        """
        if self._engine is None:
            raise StreamError("the stream is closed; put() cannot be called after close().")
        # Validate everything first, so that no check fails inside a step.
        variables = {
            name: array.astype(stored_type(array.dtype, name))
            for name, array in layout.variables.items()
        }
        defaults = {} if date is None else {"/date": date}
        hosts = [self._hostname if host is None else host for host in layout.hosts]
        changed = self._attributes.prepare(layout, step=self._puts, defaults=defaults, hosts=hosts)
        self._types.check(variables)

        self._await_reader()
        if not self._is_file:
            # These save a reader from asking the engine about every name in every step.
            changed[CHANGED] = encode_changed(changed)
            if not any(map(has_holes, variables.values())):
                changed[INDEX] = build_index(self._step, variables)
        had_reader = self._readers.inside()
        self._begin_step()
        self._attributes.define(changed, layout.static)
        self._end_step(variables)

        # The engine silently discards a step that no reader was there to receive.
        if not (had_reader and self._readers.inside()):
            boxes = tuple(range(layout.boxes))
            self._missed.append(
                Missed(iteration=layout.iteration, boxes=boxes, fate="lost", why=NOBODY)
            )
        self._puts += 1
        self._stats["iterations"] += 1
        self._stats["last_iteration"] = float(layout.iteration)
        self._stats["bytes"] += layout.nbytes

    def define_attributes(self, attributes: Mapping[str, str]) -> None:
        """Add constant text attributes to the output. Call this before the first step."""
        self._attributes.define(attributes, None)

    def put_arrays(self, arrays: Mapping[str, Array]) -> None:
        """Publish whole arrays as one step, without openPMD metadata. Empty ones are left out."""
        variables = {
            name: GlobalArray(dtype=a.dtype, shape=a.shape, blocks=(((0,) * a.ndim, a),))
            for name, a in arrays.items()
            if a.size
        }
        self._types.check(variables)
        self._begin_step()
        self._end_step(variables)

    def _end_step(self, variables: Mapping[str, GlobalArray]) -> None:
        """Put the variables and end the step, which blocks while the engine's queue is full."""
        buffers = [self._put(name, array) for name, array in variables.items()]
        self._wait(self._engine.EndStep)
        del buffers  # the engine reads deferred blocks until the step has ended

    def _begin_step(self) -> None:
        if not (self._is_file or self._step):
            skip_handshakes()
        self._wait(self._engine.BeginStep, bindings.StepMode.Append, -1.0)
        self._step += 1
        if not self._is_file:
            self._sockets.turn()  # readers are let in when a step begins

    def _wait(self, call: Any, *arguments: Any) -> None:
        began = time.monotonic()
        try:
            status = call(*arguments)
        except Exception as e:
            raise StreamError(f"writing to the stream failed: {error_message(e)}") from e
        finally:
            self._stats["blocked_s"] += time.monotonic() - began
        if status not in (None, OK):
            raise StreamError(f"the engine rejected the next step: {status}.")

    def _await_reader(self) -> None:
        """Block until a reader is connected, if configured to, admitting any that arrive."""
        self._stats["no_reader_s"] += self._readers.await_reader(
            self.admit_readers, waits=lambda: self._waits_for_reader
        )

    def admit_readers(self) -> None:
        """Publish an empty step to admit waiting readers.

        The engine admits readers at the end of a step, which they do not receive. That step must
        therefore carry no iteration.
        """
        self._put_empty_step()

    def _put_empty_step(self) -> None:
        self._begin_step()
        self._end_step({DOOR: NOTHING})

    def stop_waiting(self) -> None:
        """Stop waiting for readers. Iterations written without one are counted as lost."""
        self._waits_for_reader = False

    def missed(self) -> list[Missed]:
        """Return the iterations dropped or lost since the last call."""
        missed = self._missed
        self._missed = []
        return missed

    def _put(self, name: str, array: GlobalArray) -> list[Array]:
        """Put a variable's blocks and return the buffers to keep alive until the step ends."""
        shape = array.shape
        if name not in self._variables:
            example = np.zeros(0, array.dtype)  # the bindings take the dtype from an array
            origin = (0,) * len(shape)
            self._variables[name] = self._io.DefineVariable(name, example, shape, origin, shape)
        variable = self._variables[name]
        if shape:
            variable.SetShape(shape)
        buffers = []
        for start, block in array.blocks:
            content = np.ascontiguousarray(block, array.dtype)  # a scalar becomes shape (1,)
            if shape:
                variable.SetSelection((start, content.shape))
            # Pass the address: frames are read-only, and the bindings require writable arrays.
            address = content.__array_interface__["data"][0]
            self._engine.Put(variable, address, bindings.Mode.Deferred)
            buffers.append(content)
        return buffers

    def close(self) -> None:
        """Wait for readers to drain the queue, then close. Readers see ENDED."""
        if self._engine is None:
            return
        self._wait(self._engine.Close)
        sums: Mapping[str, int] = {}
        with suppress(OSError):
            sums = checksums(self._status_file.file.parent) if self._is_file else {}
        self._status_file.write("closed", checksums=sums)
        self._forget()

    def break_off(self) -> None:
        """Wait for readers to drain the queue, then end the stream as PRODUCER_LOST."""
        if self._status_file.write("abandoned"):  # readers trust it over the engine's EndOfStream
            self._wait(self._engine.Close)
        self._forget()

    def abandon(self) -> None:
        """Abort the stream. Readers see PRODUCER_LOST.

        An SST stream breaks immediately. `os._exit`, an uncaught exception or a fatal signal has
        the same effect, because no destructor marks the stream as closed.
        """
        if self._engine is None:
            return
        self._status_file.write("abandoned")
        self._forget()

    def _forget(self) -> None:
        self._engine = self._io = self._adios = None
        dummy, self._dummy = self._dummy, None
        if dummy is not None:
            dummy.let_go()
        if self._claim is not None:
            self._claim.release()

    def stats(self) -> Mapping[str, float]:
        """Return the writer's counters.

        The keys are iterations, bytes, blocked_s (in the engine), no_reader_s (waiting for a
        reader), rendezvous_s, last_iteration and wall_s.
        """
        return {**self._stats, "wall_s": time.monotonic() - self._began}


class AttributeWriter:
    """Writes changed attributes. `prepare` validates them so that `define` cannot fail."""

    def __init__(self, io: Any) -> None:
        self._io = io
        self._known: dict[str, bytes] = {}
        self._static: AttributeSet | None = None  # static attributes already defined

    def prepare(
        self, layout: Layout, *, step: int, defaults: Mapping[str, Any], hosts: Sequence[str]
    ) -> dict[str, Any]:
        """Return the attributes that are new or changed in the writer's iteration `step`."""
        if layout.static is not None and layout.static is self._static:
            attributes = layout.varying
        else:
            attributes = {**defaults, **layout.attributes}
        contents: dict[str, Any] = {HOSTS: json.dumps(hosts)} if hosts else {}
        for name, value in attributes.items():
            contents.update(_content(name, value))
        # Attributes outlast their step, so openPMD records in which step each group was written.
        written_in = np.array(step, np.uint64)
        contents |= {GROUPS + group: written_in for group in ("/", *layout.groups)}
        return {
            name: content
            for name, content in contents.items()
            if self._known.get(name) != _key(content)
        }

    def define(self, contents: Mapping[str, Any], static: AttributeSet | None) -> None:
        """Define the prepared attributes. Call this inside a step."""
        for name, content in contents.items():
            if name in self._known:
                self._io.RemoveAttribute(name)
            self._io.DefineAttribute(name, content)
            self._known[name] = _key(content)
        self._static = static


def _key(content: Any) -> bytes:
    if isinstance(content, np.ndarray):
        return bytes(content.dtype.str.encode() + content.tobytes())
    return repr(content).encode()


def _content(name: str, value: Any) -> list[tuple[str, Any]]:
    """Convert an attribute for the engine, adding a JSON copy of a string list."""
    if isinstance(value, str):
        return [(name, value)]
    if isinstance(value, (list, tuple)) and value and isinstance(value[0], str):
        return [(name, list(value)), (name + JSON_SUFFIX, list_as_json(value))]
    content = np.array(value)  # copy: the bindings reject read-only arrays
    if content.dtype.kind not in "iufcb" or not content.size:
        raise ConfigError(
            f"attribute {name} must be a string, a list of strings or numeric, got {value!r}."
        )
    if content.dtype.char in "gG":  # the bindings cannot read long double attributes in full
        content = content.astype(complex if content.dtype.kind == "c" else float)
    return [(name, content.astype(stored_type(content.dtype, name), copy=False))]

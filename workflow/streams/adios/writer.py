"""The writer's end of an ADIOS2 stream: SST between processes, or a BP5 file.

The attributes of a stream that is written: defined anew only where their value is another one.

With a step in which one changes, such as the time, the engine sends all of them again.
"""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from workflow.errors import ConfigError, DataError, StreamError
from workflow.streams.adios.bp_files import checksums
from workflow.streams.adios.engine import bindings, error_message, sst_parameters
from workflow.streams.adios.index import CHANGED, INDEX, build_index, encode_changed, has_holes
from workflow.streams.backpressure import NOBODY
from workflow.streams.contact import contact_name, writer_note_path
from workflow.streams.openpmd.layout import build_layout, rank_table
from workflow.streams.openpmd.schema import (
    GROUPS,
    JSON_SUFFIX,
    RANK_TABLE,
    AttributeSet,
    Encoding,
    GlobalArray,
    Layout,
    list_as_json,
)
from workflow.streams.openpmd.step import DOOR
from workflow.streams.presence import ReaderRegistry, WriterStatusFile
from workflow.streams.tuning import NoDelaySockets, keep_freed_memory
from workflow.streams.writer_context import WriterContext
from workflow.types import Array, Frame, Missed, Series

log = logging.getLogger(__name__)
OK = bindings.StepStatus.OK
LOOK_S = 0.02  # between two looks for a reader
DOOR_S = 0.2  # between two steps that only let readers in
NOTHING = GlobalArray(dtype=np.dtype(np.uint8), shape=(1,), blocks=(((0,), np.zeros(1, np.uint8)),))


class AdiosWriter(WriterContext):
    """Puts whole iterations; see `StreamWriter`.

    Opening an SST stream waits until `RendezvousReaderCount` readers have come, and holds the
    whole process meanwhile. A producer that failed calls `abandon`, or just ends: only `close`
    says goodbye. As a context manager it closes after success and abandons after an error.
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
        self._series, self._encoding = series, encoding
        self._host = socket.gethostname()
        self._date = time.strftime("%Y-%m-%d %H:%M:%S %z")
        self._adios: Any = bindings.ADIOS()
        self._io: Any = self._adios.DeclareIO("writer")
        self._io.SetEngine(engine)
        name = str(path)
        if engine == "SST":
            name = contact_name(path)
            self._io.SetParameters(sst_parameters(parameters, writer=True))
            self._note = writer_note_path(path)
        else:
            self._io.SetParameters({k: str(v) for k, v in parameters.items()})
            self._note = WriterStatusFile(file=Path(name) / "billow.writer")
        self._is_file = engine != "SST"
        try:
            Path(name).parent.mkdir(parents=True, exist_ok=True)
            self._note.file.unlink(missing_ok=True)
            self._audience = ReaderRegistry(name)
            if not self._is_file:
                self._note.write("open")
        except OSError as e:
            raise StreamError(f"{path}: cannot be opened for writing: {e}") from e
        if not self._is_file:
            keep_freed_memory()
        self._sockets = NoDelaySockets()
        self._waits, self._missed = waits_for_reader, list[Missed]()
        self._attributes = AttributeWriter(self._io)
        self._variables: dict[str, tuple[Any, np.dtype[Any], int]] = {}  # the engine's, type, axes
        self._last: Layout | None = None
        self._step = self._puts = 0  # the engine counts steps that only let readers in, too
        self._began = time.monotonic()
        self._stats = dict.fromkeys(("iterations", "bytes", "blocked_s", "no_reader_s"), 0.0)
        self._stats["last_iteration"] = -1.0
        try:
            self._engine: Any = self._io.Open(name, bindings.Mode.Write)
        except Exception as e:
            raise StreamError(f"{path}: cannot be opened for writing: {error_message(e)}") from e
        if self._is_file:  # the engine makes the folder
            self._note.write("open")
        else:
            self._audience.opened(int(self._io.Parameters()["RendezvousReaderCount"]))
        self._stats["rendezvous_s"] = time.monotonic() - self._began

    def put(self, frames: Sequence[Frame]) -> None:
        """Publish one iteration: one block per box, boxes without particles too.

        A box whose host is "" says nothing of it; with None it is this machine.
        """
        assert self._series is not None, "frames are put with a series"
        self._last = build_layout(self._series, frames, self._encoding, last=self._last)
        self.put_layout(self._last, date=self._date)

    def put_layout(self, layout: Layout, *, date: str | None = None) -> None:
        """Publish one iteration as it is laid out: every name, block and attribute.

        `date`: of the series, where the layout has none.
        """
        if self._engine is None:
            raise StreamError("the stream is closed; put is possible until close().")
        variables = dict(layout.variables)
        if layout.hosts:
            hosts = [self._host if host is None else host for host in layout.hosts]
            variables[RANK_TABLE] = rank_table(hosts)
        more = {} if date is None else {"/date": date}
        news = self._attributes.prepare(layout, step=self._puts, more=more)
        self._check(variables)  # from here on nothing of ours can fail inside a step
        self._await_reader()
        if not self._is_file:
            news[CHANGED] = encode_changed(news)
            if not any(map(has_holes, variables.values())):
                news[INDEX] = build_index(self._step, variables)
        heard = self._audience.inside()
        self._begin_step()
        self._attributes.define(news, layout.said)
        alive = [self._put(name, array) for name, array in variables.items()]
        self._wait(self._engine.EndStep)
        del alive  # the engine reads deferred blocks until the step has ended
        if not (heard and self._audience.inside()):
            boxes = tuple(range(layout.boxes))
            self._missed.append(
                Missed(iteration=layout.iteration, boxes=boxes, fate="lost", why=NOBODY)
            )
        self._puts += 1
        self._stats["iterations"] += 1
        self._stats["last_iteration"] = float(layout.iteration)
        self._stats["bytes"] += sum(
            block.nbytes for array in layout.variables.values() for _, block in array.blocks
        )

    def _begin_step(self) -> None:
        self._wait(self._engine.BeginStep, bindings.StepMode.Append, -1.0)
        self._step += 1
        self._sockets.turn()  # readers are let in when a step begins

    def _wait(self, call: Any, *arguments: Any) -> None:
        began = time.monotonic()
        try:
            status = call(*arguments)
        except Exception as e:
            raise StreamError(f"the stream broke while it was written: {error_message(e)}") from e
        finally:
            self._stats["blocked_s"] += time.monotonic() - began
        if status not in (None, OK):
            raise StreamError(f"the engine does not take another step: {status}.")

    def _await_reader(self) -> None:
        """If that is the choice, wait while nobody reads, and let in who comes."""
        began, door_s = time.monotonic(), -DOOR_S
        while self._waits and not self._audience.inside():
            if self._audience.coming() and time.monotonic() - door_s > DOOR_S:
                self.let_in()
                door_s = time.monotonic()
            time.sleep(LOOK_S)
        self._stats["no_reader_s"] += time.monotonic() - began

    def let_in(self) -> None:
        """Publish a step without an iteration, for readers that wait to be let in.

        The engine lets them in when a step ends, and that step is not for them: so it must not
        be one that anybody misses.
        """
        self._begin_step()
        alive = self._put(DOOR, NOTHING)
        self._wait(self._engine.EndStep)
        del alive

    def stop_waiting(self) -> None:
        """Nobody is waited for any more: what is put while nobody reads is lost, and counted."""
        self._waits = False

    def missed(self) -> list[Missed]:
        """Iterations that no reader gets, each told once."""
        told, self._missed = self._missed, []
        return told

    def _check(self, variables: Mapping[str, GlobalArray]) -> None:
        """A variable keeps its type and its number of dimensions."""
        for name, array in variables.items():
            _, dtype, dimensions = self._variables.get(name, (None, array.dtype, len(array.shape)))
            if dtype != array.dtype or dimensions != len(array.shape):
                raise DataError(
                    f"{name}: wanted {dimensions} dimensions of {dtype} as in the first iteration, "
                    f"got shape {array.shape} of {array.dtype}. Both are fixed."
                )

    def _put(self, name: str, array: GlobalArray) -> list[Array]:
        """Put all blocks of one variable; returns what must live until the step ends."""
        shape = array.shape
        if name not in self._variables:
            nothing, zeros = np.zeros(0, array.dtype), (0,) * len(shape)
            variable = self._io.DefineVariable(name, nothing, shape, zeros, shape)
            self._variables[name] = variable, array.dtype, len(shape)
        variable = self._variables[name][0]
        if shape:
            variable.SetShape(shape)
        alive = []
        for start, block in array.blocks:
            content = np.ascontiguousarray(block, array.dtype)  # of a single number: (1,)
            if shape:
                variable.SetSelection((start, content.shape))
            # by address: frames are read-only, and the bindings take only arrays they could change
            address = content.__array_interface__["data"][0]
            self._engine.Put(variable, address, bindings.Mode.Deferred)
            alive.append(content)
        return alive

    def close(self) -> None:
        """Say goodbye: readers then see ENDED. Waits until they have taken what is queued."""
        if self._engine is None:
            return
        self._wait(self._engine.Close)
        sums = checksums(self._note.file.parent) if self._is_file else {}
        self._note.write("closed", checksums=sums)
        self._forget()

    def break_off(self) -> None:
        """End as a stream whose producer was lost, once readers have taken what is queued."""
        self._note.write("abandoned")  # readers believe it, and not the engine's goodbye
        self._wait(self._engine.Close)
        self._forget()

    def abandon(self) -> None:
        """Leave without a goodbye: readers then see PRODUCER_LOST.

        An SST stream breaks at once. Ending the process by `os._exit`, by an uncaught error or by
        a signal has the same effect: no destructor says goodbye in place of `close`.
        """
        if self._engine is None:
            return
        self._note.write("abandoned")
        self._forget()

    def _forget(self) -> None:
        self._engine = self._io = self._adios = None

    def stats(self) -> Mapping[str, float]:
        """iterations, bytes, blocked_s (in the engine), no_reader_s (waited for one), rendezvous_s,
        last_iteration, wall_s."""
        return {**self._stats, "wall_s": time.monotonic() - self._began}


class AttributeWriter:
    """What was said so far. `prepare` may refuse a value; `define` does not fail."""

    def __init__(self, io: Any) -> None:
        self._io = io
        self._known: dict[str, bytes] = {}
        self._said: AttributeSet | None = None  # nothing of it has changed since

    def prepare(self, layout: Layout, *, step: int, more: Mapping[str, Any]) -> dict[str, Any]:
        """What this iteration has to define; `more` where the layout says nothing else."""
        same = layout.said is not None and layout.said is self._said
        attributes = layout.passing if same else {**more, **layout.attributes}
        contents = {
            n: content for name, value in attributes.items() for n, content in _content(name, value)
        }
        mark = np.array(step, np.uint64)
        contents |= {GROUPS + group: mark for group in ("/", *layout.groups)}
        return {n: c for n, c in contents.items() if self._known.get(n) != _key(c)}

    def define(self, contents: Mapping[str, Any], said: AttributeSet | None) -> None:
        """Say what was prepared, within a step."""
        for name, content in contents.items():
            if name in self._known:
                self._io.RemoveAttribute(name)
            self._io.DefineAttribute(name, content)
            self._known[name] = _key(content)
        self._said = said


def _key(content: Any) -> bytes:
    if isinstance(content, np.ndarray):
        return bytes(content.dtype.str.encode() + content.tobytes())
    return repr(content).encode()


def _content(name: str, value: Any) -> list[tuple[str, Any]]:
    """An attribute as the engine takes it; a list of texts also goes out as one text."""
    if isinstance(value, str):
        return [(name, value)]
    if isinstance(value, (list, tuple)) and value and isinstance(value[0], str):
        return [(name, list(value)), (name + JSON_SUFFIX, list_as_json(value))]
    content = np.array(value)  # of our own: the bindings take no array that is read-only
    if content.dtype.kind not in "iufcb" or not content.size:
        raise ConfigError(
            f"attribute {name}: wanted text, a list of texts or numbers, got {value!r}."
        )
    return [(name, content.astype(np.uint8) if content.dtype.kind == "b" else content)]

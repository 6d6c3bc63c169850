"""Open and read SST streams and finished or growing BP files.

BeginStep never gets a positive timeout, which can crash the process if a step arrives as it
expires. EndOfStream maps to ENDED and OtherError to PRODUCER_LOST. NotReady becomes STALLED after
the idle timeout.

The engine can still block in two cases. A late reader is admitted only when the writer ends its
next step. After steps were discarded (QueueFullPolicy Discard), `poll` blocks until the next kept
step or the end, even with timeout 0.
"""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from workflow.errors import (
    ConfigError,
    DataError,
    IterationSkipped,
    StreamBroken,
    StreamTimeout,
)
from workflow.process.watchdog import kill_on_timeout
from workflow.streams.adios.arrays import ArrayStep
from workflow.streams.adios.decompress import Decompressor
from workflow.streams.adios.engine import (
    EngineStep,
    FlattenedEngine,
    adios2,
    bindings,
    error_message,
    sst_parameters,
)
from workflow.streams.adios.identity import ReaderId, unique_reader_id
from workflow.streams.adios.index import CHANGED, IndexCache
from workflow.streams.adios.plain import BASE, PlainStep, is_plain
from workflow.streams.adios.transport import explaining_transport
from workflow.streams.bp_files import (
    check_integrity,
    has_index,
    is_closed,
    is_flattened,
    remove_profile,
)
from workflow.streams.contact import (
    GRACE_S,
    ONE_STREAM_PER_ITERATION,
    Contact,
    contact_name,
    explain_hang,
    private_contact_file,
    read_contact,
    writer_note_path,
)
from workflow.streams.file_queue import FileQueue
from workflow.streams.held import require_released
from workflow.streams.openpmd.contents import Contents
from workflow.streams.openpmd.iteration import Iteration
from workflow.streams.openpmd.schema import GROUPS, RANK_TABLE, parse_rank_table
from workflow.streams.openpmd.step import StreamStep, StreamWarnings, list_iterations, read_software
from workflow.streams.presence import ReaderPhase, ReaderStatusFile, WriterState, WriterStatusFile
from workflow.streams.routes import interface_towards
from workflow.streams.status import OVER
from workflow.streams.tuning import NoDelaySockets, keep_freed_memory
from workflow.types import StreamState

if TYPE_CHECKING:
    from workflow.streams.layouts.sequence import OutputSequence
    from workflow.streams.layouts.spec import SourceLayout

log = logging.getLogger(__name__)
Status = bindings.StepStatus
PER_STEP = 2**16  # positions reserved for the iterations of one engine step

PAUSE_S = 0.02  # polling interval for a contact file or folder
REFUSED_S = 0.3  # a supplied contact that refuses connections this long has no writer


class AdiosReader:
    """A `StreamReader` for ADIOS2 that holds one iteration at a time.

    See `open_reader` for the other arguments.

    Args:
        engine: "SST" or "BP".
        waits: Block without a timeout in `poll` and while being admitted to a live stream.
        status_file: Status file to use when reading on behalf of another process.
        clock: Returns monotonic time in seconds.
    """

    def __init__(
        self,
        engine: str,
        path: Path | str,
        *,
        contact: Contact | None = None,
        name: str,
        parameters: Mapping[str, str],
        silence_s: float = 0.0,
        deadline_s: float,
        lost_s: float = 300.0,
        follow: bool = True,
        idle_s: float | None = None,
        layout: SourceLayout | None = None,
        validate_every: int = 2,
        waits: bool = False,
        status_file: ReaderStatusFile | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.name = name
        self._parameters, self._deadline_s = parameters, deadline_s
        self._silence_s, self._follow, self._clock = silence_s, follow, clock
        self._live = engine == "SST"
        self._idle_s = idle_s
        self._lost_s = lost_s if idle_s is None else idle_s
        self._files = FileQueue(Path(path), "bp5", idle_s=idle_s, clock=clock)
        self._file = Path(path)
        self._file_is_empty = True
        self._skipped = self._closed = False
        self._decompressor = Decompressor()
        self._view: StreamStep | None = None  # the open step, with openPMD names
        self._plain_number = -1  # of the last iteration without openPMD metadata
        self._state = StreamState.RUNNING
        self._quiet_since: float | None = None
        self._held: Iteration | None = None
        self._waiting: list[tuple[int, str]] = []  # further iterations of the open step
        self._step: EngineStep | None = None
        self._is_first = False  # whether this is the engine's step 0
        self._inside = False  # between the engine's BeginStep and EndStep
        self._notices, self._cache = StreamWarnings(name), IndexCache()
        self._declared: OutputSequence | None = None  # outputs of the open step, by the layout
        if layout is not None:
            from workflow.streams.layouts import sequence  # loads pydantic

            self._declared = sequence.OutputSequence(
                layout, self._notices, validate_every=validate_every, live=self._live
            )
        self._last: tuple[int, Contents | None] = -1, None  # previous hash of names, contents
        self._hosts: list[str] = []
        self._last_step: int | None = None
        self._empty_steps = 0  # since the last iteration
        self._stats = dict.fromkeys(("iterations", "bytes_read", "gaps", "missed_before_join"), 0.0)
        self._stats["last_iteration"] = -1.0
        self._wait_s = -1.0 if waits else 0.0  # BeginStep timeout: infinite or zero
        self._status_file = status_file or ReaderStatusFile.of(contact_name(path), name)
        if self._live:
            keep_freed_memory()
            self._opened: OpenEngine | None = self._join(path, contact)
        else:
            self._opened = None
            self._files.wait_for_first(name, deadline_s)
            if not self._files.is_series:
                self._open_next_file()

    def _join(self, path: Path | str, contact: Contact | None) -> OpenEngine:
        """Open a live stream and announce this reader in its status file."""
        self._status_file.write(ReaderPhase.COMING)
        try:
            opened = open_sst(
                path,
                contact=contact,
                parameters=self._parameters,
                name=self.name,
                deadline_s=self._deadline_s,
                watched=not self._wait_s,
            )
        except BaseException:
            self._status_file.remove()
            raise
        self._status_file.write(ReaderPhase.INSIDE)
        if opened.number is not None:
            opened.number.let_go()
        return opened

    def _open_next_file(self) -> bool:
        """Open the next file and return True, or update the state if there is none."""
        file = self._files.next()
        if file is None:
            if not self._files.over:
                self._note_quiet()
            elif self._idle_s is not None and self._file.exists() and not is_closed(self._file):
                self._mark_lost(f"its writer did not close {self._file.name}")
            else:
                self._end()
            return False
        self._file, self._file_is_empty, self._cache = file, True, IndexCache()
        waits = not self._files.is_series and self._idle_s is None
        try:
            if not waits and file.is_dir() and not has_index(file):
                raise DataError(f"{file} is incomplete: its writer has not finished a step.")
            self._opened = open_bp(
                file,
                parameters=self._parameters,
                name=self.name,
                deadline_s=self._deadline_s if waits else 0.0,
            )
        except (DataError, StreamTimeout, OSError) as e:
            if waits:
                raise
            raise self._skip(str(e)) from e
        return True

    def _close_file(self) -> None:
        opened, self._opened = self._opened, None
        try:
            if opened is not None:
                opened.engine.Close()
                remove_profile(self._file)
        except Exception as e:
            log.warning("%s: closing failed: %s", self.name, error_message(e))

    def _skip(self, words: str) -> DataError:
        """Return the error for data that the reader has moved past."""
        self._skipped, self._file_is_empty = True, False
        if self._live:
            return DataError(words)
        return IterationSkipped(words if self._file.name in words else f"{words} ({self._file})")

    def _end(self) -> None:
        self._state = StreamState.ENDED
        if self._skipped and not self._stats["iterations"]:
            self._state = StreamState.PRODUCER_LOST
            log.warning("%s: none of its iterations could be read", self.name)

    # ------------------------------------------------------------ the next iteration

    def poll(self) -> Iteration | None:
        """Return the next iteration, or None. After a DataError, polling can continue."""
        require_released(self.name, self._held)
        while not self._closed and self._state not in OVER:
            if self._opened is None and not self._open_next_file():
                return None
            assert self._opened is not None
            if not self._has_more() and not self._begin(self._opened):
                return None
            if self._declared and not self._next_declared(self._declared):
                return None
            if not self._waiting:
                self._end_step()  # a step without an iteration, such as one of root attributes
                self._empty_steps += 1
                continue
            assert self._step is not None
            assert self._view is not None
            number, base = self._waiting.pop(0)
            self._file_is_empty = False
            if self._view is self._step:
                self._decompressor.select(self._file, number, base)
            try:
                self._held = Iteration(
                    self._view,
                    stream=self.name,
                    number=number,
                    base=base,
                    hosts=self._hosts,
                    on_release=self._released,
                    notices=self._notices,
                    fresh=self._is_first,
                    like=self._reusable_contents(base),
                )
                self._last = self._cache.mark, self._held.contents
            except StreamBroken as e:
                self._break_off(e)
                return None
            except Exception as e:  # includes engine errors and unforeseen malformed data
                self._released()
                raise self._skip(
                    f"{self.name}: iteration {number} is not valid openPMD: {error_message(e)}. "
                    "Check that its file is complete."
                ) from e
            self._stats["iterations"] += 1
            self._stats["last_iteration"] = float(number)
            self._note_position(self._step)
            return self._held
        return None

    def _has_more(self) -> bool:
        """Return whether the open step has further iterations."""
        return bool(self._waiting or self._declared)

    def _next_declared(self, outputs: OutputSequence) -> bool:
        """Make the next output of the open step wait. Return False if the producer is lost."""
        try:
            self._view = view = outputs.next()
        except StreamBroken as e:
            self._break_off(e)
            return False
        except DataError as e:
            self._released()
            raise self._skip(f"{self.name}: {e}") from e
        self._waiting = [(view.stamp.iteration, BASE)]
        return True

    def _note_position(self, step: EngineStep) -> None:
        """Record where the held iteration is in a live stream; all its readers agree on this."""
        if self._last_step is None:
            return
        number, empty, self._empty_steps = self._last_step, self._empty_steps, 0
        later = len(self._waiting) + len(self._declared or ())
        self._stats["position"] = float((number + 1) * PER_STEP - later)
        if step.attribute(CHANGED) is not None:
            # Billow's writer counts its iterations, leaving out steps that only admit readers.
            number, empty = int(step.attribute(GROUPS + "/")), 0
        self._stats["step"], self._stats["empty_steps"] = float(number), float(empty)

    def _reusable_contents(self, base: str) -> Contents | None:
        """Return the previous iteration's contents if the structure is unchanged."""
        mark, last = self._last
        same = self._cache.alike and self._cache.mark == mark and not self._waiting
        same = same and self._view is self._step
        return last if same and last is not None and last.base == base else None

    def _begin(self, opened: OpenEngine) -> bool:
        """Ask the engine for a step. True if there is one, or another file may follow."""
        why = "the connection to its producer broke"
        try:
            status = opened.engine.BeginStep(bindings.StepMode.Read, self._wait_s)
        except Exception as e:
            status, why = Status.OtherError, f"the engine failed to read: {error_message(e)}"
        if status == Status.OK:
            self._quiet_since, self._state, self._inside = None, StreamState.RUNNING, True
            if self._live:
                opened.sockets.turn()
            try:
                self._parse_step(opened)
            except StreamBroken as e:
                self._break_off(e)
                return False
            except Exception as e:
                self._waiting.clear()
                self._end_step()
                if isinstance(e, ConfigError):
                    self._state = StreamState.PRODUCER_LOST
                    raise
                if isinstance(e, DataError):
                    raise self._skip(str(e)) from e
                raise self._skip(
                    f"{self.name}: a step cannot be read: {error_message(e)}. Check that its file "
                    "is complete and that all its strings are UTF-8."
                ) from e
            return True
        if status == Status.EndOfStream:
            return self._at_end(opened)
        if not self._live and self._files.is_series:
            if status != Status.NotReady:
                self._close_file()
                raise self._skip(f"{self._file} is damaged: {why}.")
            alive = opened.note.life() is WriterState.ALIVE
            if self._idle_s is not None or (not alive and self._files.has_more()):
                return self._leave_file(closed=False)
        if status == Status.NotReady:
            self._handle_idle(opened)
        else:
            self._mark_lost(why)
        return False

    def _parse_step(self, opened: OpenEngine) -> None:
        number = opened.engine.CurrentStep()
        self._is_first = number == 0
        self._note_gap(number)
        decompress = None if self._live else self._decompressor.fetch
        kind = EngineStep if self._declared is None else ArrayStep
        step = kind(opened.io, opened.engine, self._notices, self._cache, decompress)
        self._step = self._view = step
        if isinstance(step, ArrayStep) and self._declared is not None:
            if is_plain(step):
                self._load_declared(self._declared, step, number)
                return
            self._notices.say("layout", "the data is openPMD, so source.layout is not used")
        if is_plain(step):
            self._plain_number = max(self._files.number + number, self._plain_number + 1)
            self._view = PlainStep(step, iteration=self._plain_number, notices=self._notices)
            self._waiting = [(self._plain_number, BASE)] if step.variables() else []
            return
        if self._live and step.attribute("/iterationEncoding") == "fileBased":
            raise ConfigError(f"{self._file}: {ONE_STREAM_PER_ITERATION}.")
        bp4 = number == 1 and opened.engine.Type() == "BP4Reader"
        if bp4 and step.attribute("/iterationEncoding") == "variableBased":
            self._notices.say(
                "bp4",
                "variable-based BP4 shows the last step's attributes in every step, so iteration "
                "numbers, times and units may be wrong. Write BP5, or one file per iteration",
            )
        self._waiting = list_iterations(step, name=self.name)
        with suppress(DataError):  # host names only guide the assignment of boxes
            self._read_hosts()

    def _load_declared(self, outputs: OutputSequence, step: ArrayStep, number: int) -> None:
        in_name = self._files.number + number if self._files.is_series else None
        if not outputs.has_begun:
            shapes = {name: info.shape for name in step.names() if (info := step.info(name))}
            if (adapted := outputs.layout.per_step(shapes)) is not None:
                outputs.layout = adapted
                self._notices.say("per step", "source.layout is of a file; each step is one output")
        live_step = number if self._live else None
        outputs.load(step, alone=False, number=in_name, step=live_step, new_file=not number)
        self._file_is_empty = False
        if not outputs and step.names() and not outputs.has_begun and number:
            raise outputs.outputs.nothing_declared()  # only the first step may be just a mesh

    def _at_end(self, opened: OpenEngine) -> bool:
        """Handle EndOfStream, trusting the status file first. Return True if a file may follow."""
        lost = opened.note.life() is WriterState.LOST
        if not self._live and self._files.is_series and (not lost or self._files.has_more()):
            return self._leave_file(closed=not lost)
        if lost:
            self._mark_lost("its writer exited without closing it")
        else:
            self._end()
        return False

    def _leave_file(self, *, closed: bool) -> bool:
        self._close_file()
        if self._file_is_empty:
            raise self._skip(f"{self._file} contains no complete iteration.")
        if not closed:
            words = f"{self._file} was not closed; only its complete steps were read"
            self._notices.say(words, words)
        return True

    def _note_quiet(self) -> None:
        now = self._clock()
        if self._quiet_since is None:
            self._quiet_since = now
        if now - self._quiet_since > self._silence_s:
            self._state = StreamState.STALLED

    def _handle_idle(self, opened: OpenEngine) -> None:
        self._note_quiet()
        if self._live:
            return  # the engine itself detects a dead SST writer
        life = opened.note.life()
        if life is WriterState.LOST:
            self._mark_lost("its writer is gone and did not close it")
        elif not self._follow:
            self._mark_lost("the file is truncated: its writer did not close it")
        elif (
            life is WriterState.UNKNOWN
            and (self._state is StreamState.STALLED or self._idle_s is not None)
            and (silent_s := opened.note.silent_s()) > self._lost_s
        ):
            self._mark_lost(f"nothing was written to it for {silent_s:.0f} s")

    def _mark_lost(self, why: str) -> None:
        """Mark the producer lost, unless it closed the stream before the connection dropped."""
        if (
            self._live
            and self._opened is not None
            and self._opened.note.life() is WriterState.CLOSED
        ):
            self._state = StreamState.ENDED
            return
        self._state = StreamState.PRODUCER_LOST
        log.warning(
            "%s: %s; the last iteration seen is %d", self.name, why, self._stats["last_iteration"]
        )

    def _break_off(self, error: StreamBroken) -> None:
        """Handle a writer that died while a step was being parsed; this is not a data error."""
        self._waiting.clear()
        self._end_step()
        if self._state is not StreamState.PRODUCER_LOST:
            self._mark_lost(str(error))

    def _note_gap(self, step: int) -> None:
        """Count discarded steps from gaps in the engine's step numbers."""
        if not self._live:
            return
        if self._last_step is None:
            self._stats["missed_before_join"] = float(step)
        else:
            self._stats["gaps"] += step - self._last_step - 1
        self._last_step = step

    def _read_hosts(self) -> None:
        """Read the rank table if present. openPMD-api writes it only in the first step."""
        assert self._step is not None
        if RANK_TABLE in self._step.variables():
            shape = self._step.shape(RANK_TABLE)
            if len(shape) == 2:
                table = self._step.fetch([(RANK_TABLE, ((0, 0), shape))])[0]
                self._hosts = parse_rank_table(table.astype(np.int8, copy=False))

    def _released(self) -> None:
        self._held = None
        if not self._has_more():
            self._end_step()

    def _end_step(self) -> None:
        if self._declared:
            self._declared.keep(0, 0)
        if not self._inside or self._opened is None:
            return
        if self._step is not None:
            self._stats["bytes_read"] += self._step.bytes_read
            self._step.end()
        self._inside = False
        try:
            self._opened.engine.EndStep()
        except Exception as e:
            self._mark_lost(f"ending a step failed ({error_message(e)})")
        self._step = self._view = None  # only now: it owns buffers that EndStep may fill

    # ------------------------------------------------------------ state and shutdown

    def software(self) -> tuple[str, str]:
        """Return the name and version of the software that wrote the held iteration."""
        return read_software(self._view, self.name)

    def state(self) -> StreamState:
        """Return the state as of the last poll."""
        return self._state

    def close(self) -> None:
        """Release any held iteration and close the reader."""
        if self._held is not None:
            self._held.release()
        self._end_step()
        self._last, self._closed = (-1, None), True
        self._decompressor.close()
        if self._opened is not None:
            self._status_file.remove()
        self._close_file()

    def stats(self) -> Mapping[str, float]:
        """Return the reader's counters.

        The keys are iterations, bytes_read, gaps, missed_before_join, last_iteration (-1 if none)
        and quiet_s.

        A live stream adds, for the last iteration: its `position`, the writer's `step`, and the
        `empty_steps` directly before it.
        """
        quiet = 0.0 if self._quiet_since is None else self._clock() - self._quiet_since
        now = 0 if self._step is None else self._step.bytes_read
        return {**self._stats, "bytes_read": self._stats["bytes_read"] + now, "quiet_s": quiet}


@dataclass(frozen=True, kw_only=True)
class OpenEngine:
    """An open engine and the objects that must outlive it."""

    adios: Any
    io: Any
    engine: Any
    note: WriterStatusFile
    sockets: NoDelaySockets
    number: ReaderId | None = None  # release after the reader has announced its admission


def open_sst(
    path: Path | str,
    *,
    contact: Contact | None,
    parameters: Mapping[str, str],
    name: str,
    deadline_s: float,
    watched: bool = True,
) -> OpenEngine:
    """Connect to a stream, retrying a missing or stale contact file until the deadline.

    ADIOS2's Open cannot be interrupted. If `watched`, a watchdog prints the reason and kills a
    process that hangs past the deadline. A contact file whose writer is known to be dead or
    suspended is not used.

    Raises:
        StreamBroken: `contact` was given in place of the file, and its writer is unreachable.
        StreamTimeout: No writer appeared within `deadline_s`.
        ConfigError: The writer uses a data transport that this build of ADIOS2 lacks.
    """
    ends = time.monotonic() + (deadline_s if contact is None else REFUSED_S)
    hint = explain_hang(deadline_s, adios2.__version__)
    words = f"stream '{name}' ({path}): {hint} Ending this process."
    with kill_on_timeout(deadline_s + GRACE_S, words=words) if watched else nullcontext():
        while True:
            found, why = read_contact(path) if contact is None else (contact, "")
            if found is not None:
                try:
                    with private_contact_file(found) as file:
                        return _open_with_unique_id(file, parameters, path, found)
                except RuntimeError as e:
                    # A writer that was killed while opening cannot be told from a predecessor.
                    last = replace(writer_note_path(path), since_ns=0).life()
                    cause = "its last known writer is lost" if last is WriterState.LOST else ""
                    why = f"cannot connect to its contact address: {cause or error_message(e)}"
            if time.monotonic() > ends:
                break
            time.sleep(PAUSE_S)
    if contact is not None:
        raise StreamBroken(
            f"stream '{name}' ({path}): {why}. Its writer has exited or is unreachable from "
            f"{socket.gethostname()}. Across machines, set a shared network interface on both "
            f"ends, e.g. source.stream.parameters: {{NetworkInterface: eth0}}."
        )
    raise StreamTimeout(
        f"stream '{name}': no writer appeared at {path} within {deadline_s:g} s ({why}). Start the "
        "writer, check the path, and use the same ADIOS2 version on both sides: SST 2.10 is "
        f"incompatible with 2.11 and later (this side: {adios2.__version__})."
    )


def _open_with_unique_id(
    file: str, parameters: Mapping[str, str], path: Path | str, contact: Contact
) -> OpenEngine:
    """Open an SST stream with an ID that no other reader has."""
    chosen = sst_parameters(parameters, writer=False, interface=interface_towards(contact.text))
    parameters = {**chosen, "OpenTimeoutSecs": "1"}
    number = unique_reader_id(contact_name(path), contact.text, parameters)
    try:
        with explaining_transport(path):
            opened = _open("SST", file, parameters, writer_note_path(path, contact))
        return replace(opened, number=number)
    except BaseException:
        number.let_go()
        raise


def open_bp(
    path: Path, *, parameters: Mapping[str, str], name: str, deadline_s: float
) -> OpenEngine:
    """Open a BP5 or BP4 folder, finished or growing; waits for it until the deadline."""
    ends = time.monotonic() + deadline_s
    while True:
        why = ""
        index = path / "md.idx"
        if path.exists() and not path.is_dir():
            raise DataError(
                f"stream '{name}': {path} is a file, not a BP5 or BP4 folder. Give the folder "
                "that contains md.idx, or a pattern matching such folders."
            )
        if is_flattened(path) and not is_closed(path):
            why = "it uses FlattenSteps and its writer has not closed it"
        elif index.exists() and index.stat().st_size:
            kind = "BP5" if (path / "mmd.0").exists() else "BP4"
            note = WriterStatusFile(file=path / "billow.writer")
            if note.life() is not WriterState.ALIVE:
                check_integrity(path, known=note.checksums())
            try:
                return _open(kind, str(path), {**parameters, "OpenTimeoutSecs": "0"}, note)
            except (RuntimeError, ValueError) as e:
                why = error_message(e)
        if time.monotonic() > ends:
            if why:
                raise DataError(
                    f"stream '{name}': {path} cannot be read as BP: {why}. Check that it is "
                    "complete."
                )
            raise StreamTimeout(
                f"stream '{name}': no BP folder appeared at {path} within {deadline_s:g} s. Check "
                "the path and that the writer has started."
            )
        time.sleep(PAUSE_S)


def array_steps(path: Path) -> Iterator[ArrayStep]:
    """Yield the complete steps of a BP folder. Each is valid until the next one is requested."""
    opened = open_bp(path, parameters={}, name=path.name, deadline_s=0.0)
    notices = StreamWarnings(path.name)
    try:
        while opened.engine.BeginStep(bindings.StepMode.Read, 0.0) == Status.OK:
            yield ArrayStep(opened.io, opened.engine, notices, IndexCache())
            opened.engine.EndStep()
    except RuntimeError as e:
        raise DataError(f"{path} cannot be read as BP: {error_message(e)}.") from e
    finally:
        with suppress(RuntimeError):
            opened.engine.Close()
        remove_profile(path)


def _open(
    engine: str, path: str, parameters: Mapping[str, str], note: WriterStatusFile
) -> OpenEngine:
    sockets = NoDelaySockets()
    adios = bindings.ADIOS()
    io = adios.DeclareIO("reader")
    io.SetEngine(engine)
    quiet = {} if engine == "SST" else {"Profile": "Off"}  # see also `remove_profile`
    io.SetParameters({**quiet, **{k: str(v) for k, v in parameters.items()}})
    flattened = engine == "BP5" and is_flattened(Path(path))
    opened = FlattenedEngine(io, path) if flattened else io.Open(path, bindings.Mode.Read)
    return OpenEngine(adios=adios, io=io, engine=opened, note=note, sockets=sockets)

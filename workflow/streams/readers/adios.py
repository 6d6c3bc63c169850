"""Read SST streams and finished or growing BP files.

BeginStep never gets a positive timeout, which can crash the process if a step arrives as it
expires. EndOfStream maps to ENDED and OtherError to PRODUCER_LOST. NotReady becomes STALLED after
the idle timeout.

The engine can still block in two cases. A late reader is admitted only when the writer ends its
next step. After steps were discarded (QueueFullPolicy Discard), `poll` blocks until the next kept
step or the end, even with timeout 0.
"""

from __future__ import annotations

import json
import logging
import math
import time
from collections.abc import Callable, Generator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from workflow.data.types import StreamState
from workflow.errors import (
    ConfigError,
    DataError,
    IterationSkipped,
    StreamBroken,
    StreamTimeout,
)
from workflow.streams.adios.arrays import ArrayStep
from workflow.streams.adios.connect import OpenEngine, array_steps, open_bp, open_sst
from workflow.streams.adios.decompress import Decompressor
from workflow.streams.adios.engine import (
    EngineStep,
    bindings,
    error_message,
)
from workflow.streams.adios.index import CHANGED, HOSTS, IndexCache
from workflow.streams.adios.plain import PlainStep, is_plain
from workflow.streams.files.bp import (
    GrowingFolder,
    has_index,
    is_closed,
    remove_profile,
)
from workflow.streams.files.names import is_glob
from workflow.streams.files.queue import FileQueue
from workflow.streams.openpmd.contents import Contents
from workflow.streams.openpmd.iteration import Iteration
from workflow.streams.openpmd.schema import BASE, GROUPS, RANK_TABLE, parse_rank_table
from workflow.streams.openpmd.step import StreamStep, list_iterations
from workflow.streams.readers.step_reader import NextStep, StepReader
from workflow.streams.readers.unpacking import Unpacker
from workflow.streams.sst.contact import (
    ONE_STREAM_PER_ITERATION,
    Contact,
    contact_name,
)
from workflow.streams.sst.presence import ReaderPhase, ReaderStatusFile, WriterState
from workflow.streams.sst.tuning import keep_freed_memory
from workflow.streams.status import OVER
from workflow.system.backoff import SEARCH_S

if TYPE_CHECKING:
    from workflow.streams.layouts.file_order import FileOrder
    from workflow.streams.layouts.sequence import OutputSequence
    from workflow.streams.layouts.spec import SourceLayout
    from workflow.streams.layouts.store import Store

log = logging.getLogger(__name__)
Status = bindings.StepStatus
REWRITE_S = 5.0  # within which a restarted writer has emptied all files of its folder
PER_STEP = 2**16  # positions reserved for the iterations of one engine step
GROUP_BASED = (
    "the {} is group-based, so the memory of its writer and its readers can grow with the square "
    'of the number of outputs. Make it variable-based: add "iteration_encoding": "variable_based" '
    "to the JSON settings of PIConGPU or openPMD-api, or set <diag>.openpmd_encoding = v in WarpX"
)
MANY_STEPS = 100  # of a finished group-based file, from which its memory is worth a warning


class AdiosReader(StepReader):
    """The reader of SST and BP. See `open_reader` for the other arguments.

    An engine step may contain no iteration, one or several. It stays open until the last of them
    is released.

    `stats` also has missed_before_join. A live stream adds, for the last iteration: its `position`,
    the writer's `step`, and the `empty_steps` directly before it; see also `Unpacker.stats`.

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
        super().__init__(name, silence_s=silence_s, clock=clock)
        self._live = engine == "SST"
        self._parameters = parameters
        self._deadline_s = deadline_s
        self._follow = follow
        self._idle_s = idle_s
        self._lost_s = lost_s if idle_s is None else idle_s
        self._wait_s = -1.0 if waits else 0.0  # BeginStep timeout: infinite or zero
        self._status_file = status_file or ReaderStatusFile.of(contact_name(path), name)
        self._stats["missed_before_join"] = 0.0

        # The open stream or file.
        self._order = _file_order(layout) if layout and is_glob(Path(path)) else None
        self._may_be_silent_at = -math.inf
        self._files = FileQueue(Path(path), "bp5", idle_s=idle_s, clock=clock, arrange=self._order)
        self._file = Path(path)
        self._file_is_empty = True
        self._unreadable_since: float | None = None  # of a single file that is followed
        self._growth: GrowingFolder | None = None  # of a single file that is followed
        self._opened: OpenEngine | None = None
        self._decompressor = Decompressor()
        self._cache = IndexCache()

        # The open step.
        self._bursts = Unpacker(name, contact.wanted if contact else None)
        self._in_step = False  # between the engine's BeginStep and EndStep
        self._is_first = False  # whether this is the engine's step 0
        self._step: EngineStep | None = None
        self._view: StreamStep | None = None  # the same, with openPMD names
        self._waiting: list[tuple[int, str]] = []  # number and base path of its further iterations
        self._declared: OutputSequence | None = None  # its further outputs, by the layout
        if layout is not None:
            from workflow.streams.layouts import sequence  # loads pydantic

            self._declared = sequence.OutputSequence(
                layout, self._warnings, validate_every=validate_every, live=self._live
            )

        # What earlier steps contained.
        self._skipped = False  # whether any was unusable
        self._hosts: list[str] = []
        self._plain_number = -1  # of the last iteration without openPMD metadata
        self._last_contents: Contents | None = None
        self._last_names_hash = -1
        self._last_step: int | None = None  # the engine's number, in a live stream
        self._empty_steps = 0  # since the last iteration

        if self._live:
            keep_freed_memory()
            self._opened = self._join(path, contact)
        else:
            self._files.wait_for_first(name, deadline_s)
            if not self._files.is_series:
                self._open_next_file()

    def poll(self) -> Iteration | None:
        return self._bursts.poll(self.poll_packed, super().stats)

    def poll_packed(self) -> Iteration | None:
        """Like `poll`, but return a burst as one iteration."""
        return super().poll()

    def stats(self) -> Mapping[str, float]:
        return self._bursts.stats(super().stats())

    def note_writer_at(self, iteration: float) -> None:
        self._files.writer_at = iteration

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
                on_admitted=lambda: self._status_file.write(ReaderPhase.INSIDE),
            )
        except BaseException:
            self._status_file.remove()
            raise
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
                self._end_of_data()
            return False
        self._follows_restart |= self._files.is_leftover
        self._file = file
        self._file_is_empty = True
        is_followed = self._idle_s is not None and not self._files.is_series
        self._growth = GrowingFolder(file) if is_followed else None
        self._cache = IndexCache()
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
            if is_followed and self._may_be_rewritten():
                self._growth = None
                self._files.forget(file)
                return False
            raise self._skip(str(e)) from e
        self._unreadable_since = None
        return True

    def _may_be_rewritten(self) -> bool:
        """Return whether a restarted writer may still be emptying the file that failed to open."""
        if self._unreadable_since is None:
            self._unreadable_since = self._clock()
        return self._clock() < self._unreadable_since + REWRITE_S

    def _start_over(self) -> None:
        """Leave a file that a restarted simulation writes anew, where the engine would hang."""
        self._warnings.warn("rewritten", f"{self._file} was written anew, so it is read again")
        self._growth = None
        self._last_contents = None
        self._close_file()
        self._files.forget(self._file)

    def _close_file(self) -> None:
        opened = self._opened
        self._opened = None
        try:
            if opened is not None:
                opened.engine.Close()
                remove_profile(self._file)
        except Exception as e:
            log.warning("%s: closing failed: %s", self.name, error_message(e))

    def _skip(self, message: str) -> DataError:
        """Return the error for data that the reader has moved past."""
        self._skipped = True
        self._file_is_empty = False
        if self._live:
            return DataError(message)
        return IterationSkipped(
            message if self._file.name in message else f"{message} ({self._file})"
        )

    def _end_of_data(self) -> None:
        all_unusable = self._skipped and not self._has_read_any
        if all_unusable:
            log.warning("%s: none of its iterations could be read", self.name)
        self._end(complete=not all_unusable)

    # ------------------------------------------------------------ the next iteration

    def _next_step(self) -> NextStep | None:
        if not self._find_iteration():
            return None
        number, base = self._waiting.pop(0)
        self._file_is_empty = False
        if self._view is self._step:
            self._decompressor.select(self._file, number, base)
        assert self._view is not None
        return NextStep(
            step=self._view,
            number=number,
            base=base,
            hosts=self._hosts,
            fresh=self._is_first,
            like=self._reusable_contents(base),
        )

    def _find_iteration(self) -> bool:
        """Go through files and steps until an iteration is waiting. Return False if none is."""
        while self._state not in OVER:
            if not self._has_more() and self._growth and self._growth.was_rewritten():
                self._start_over()
            if self._opened is None and not self._open_next_file():
                return False
            assert self._opened is not None
            if not self._has_more() and not self._begin_step(self._opened):
                return False
            if self._declared and not self._next_declared(self._declared):
                return False
            if self._waiting:
                return True
            self._end_step()  # a step without an iteration, such as one of root attributes
            self._empty_steps += 1
        return False

    def _parse(self, found: NextStep) -> Iteration:
        iteration = super()._parse(found)
        self._last_contents = iteration.contents
        self._last_names_hash = self._cache.mark
        self._note_position()
        return iteration

    def _invalid(self, number: int, error: Exception) -> DataError:
        return self._skip(
            f"{self.name}: iteration {number} is not valid openPMD: {error_message(error)}. "
            "Check that its file is complete."
        )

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
            self._release_step()
            raise self._skip(f"{self.name}: {e}") from e
        self._waiting = [(view.stamp.iteration, BASE)]
        return True

    def _note_position(self) -> None:
        """Record where the new iteration is in a live stream; all its readers agree on this."""
        if self._last_step is None:
            return
        assert self._step is not None
        if self._step.attribute(CHANGED) is None:
            later = len(self._waiting) + len(self._declared or ())
            self._stats["position"] = float((self._last_step + 1) * PER_STEP - later)
            self._stats["step"] = float(self._last_step)
            self._stats["empty_steps"] = float(self._empty_steps)
        else:  # Billow's writer counts its iterations, leaving out steps that only admit readers
            self._stats["output"] = float(int(self._step.attribute(GROUPS + "/")))
        self._empty_steps = 0

    def _reusable_contents(self, base: str) -> Contents | None:
        """Return the previous iteration's contents if the structure is unchanged."""
        last = self._last_contents
        if last is None or last.base != base:
            return None
        if self._waiting or self._view is not self._step:
            return None  # the engine's names describe more than this iteration, or something else
        unchanged = self._cache.alike and self._cache.mark == self._last_names_hash
        return last if unchanged else None

    def _begin_step(self, opened: OpenEngine) -> bool:
        """Ask the engine for a step. True if there is one, or another file may follow."""
        reason = "the connection to its producer broke"
        try:
            status = opened.engine.BeginStep(bindings.StepMode.Read, self._wait_s)
        except Exception as e:
            status = Status.OtherError
            reason = f"the engine failed to read: {error_message(e)}"
        if status == Status.OK:
            return self._enter_step(opened)
        if status == Status.EndOfStream:
            return self._at_end(opened)
        if not self._live and self._files.is_series:
            if status != Status.NotReady:
                self._close_file()
                raise self._skip(f"{self._file} is damaged: {reason}.")
            alive = opened.note.life() is WriterState.ALIVE
            if self._idle_s is not None or (not alive and self._files.has_more()):
                return self._leave_file(closed=False)
        if status == Status.NotReady:
            self._handle_idle(opened)
        else:
            self._mark_lost(reason)
        return False

    def _enter_step(self, opened: OpenEngine) -> bool:
        """List the iterations of a step that has begun. Return False if the producer is lost."""
        self._in_step = True
        self._note_progress()
        if self._live:
            opened.sockets.turn()
        try:
            self._list_iterations(opened)
        except StreamBroken as e:
            self._break_off(e)
            return False
        except Exception as e:
            self._waiting.clear()
            self._end_step()
            if isinstance(e, ConfigError):
                self._end(complete=False)
                raise
            if isinstance(e, DataError):
                raise self._skip(str(e)) from e
            raise self._skip(
                f"{self.name}: a step cannot be read: {error_message(e)}. Check that its file "
                "is complete and that all its strings are UTF-8."
            ) from e
        return True

    def _list_iterations(self, opened: OpenEngine) -> None:
        """Fill `_waiting`, or `_declared` if the step is plain arrays and there is a layout."""
        number = opened.engine.CurrentStep()
        self._is_first = number == 0
        self._note_gap(number)
        decompress = None if self._live else self._decompressor.fetch
        kind = EngineStep if self._declared is None else ArrayStep
        step = kind(opened.io, opened.engine, self._warnings, self._cache, decompress)
        self._step = self._view = step
        self._count_bytes_of(step)
        if isinstance(step, ArrayStep) and self._declared is not None:
            if is_plain(step):
                self._load_declared(self._declared, step, number)
                return
            self._warnings.warn("layout", "the data is openPMD, so source.layout is not used")
        if is_plain(step):
            self._plain_number = max(self._files.number + number, self._plain_number + 1)
            self._view = PlainStep(step, iteration=self._plain_number, notices=self._warnings)
            self._waiting = [(self._plain_number, BASE)] if step.variables() else []
            return
        if self._live:
            self._check_live_encoding(step)
        elif number in (0, MANY_STEPS):
            self._check_file_encoding(step, number)
        bp4 = number == 1 and opened.engine.Type() == "BP4Reader"
        if bp4 and step.attribute("/iterationEncoding") == "variableBased":
            raise ConfigError(
                f"{self._file} is a variable-based BP4 file, which shows the times and units of "
                "its last output in all of them. Write BP5, or one file per iteration."
            )
        self._waiting = list_iterations(step, name=self.name)
        with suppress(DataError):  # host names only guide the assignment of boxes
            self._read_hosts()

    def _check_live_encoding(self, step: EngineStep) -> None:
        encoding = step.attribute("/iterationEncoding")
        if encoding == "fileBased":
            raise ConfigError(f"{self._file}: {ONE_STREAM_PER_ITERATION}.")
        if encoding == "groupBased":
            self._warnings.warn("group-based", GROUP_BASED.format("stream"))

    def _check_file_encoding(self, step: EngineStep, number: int) -> None:
        may_be_long = number > 0 or not is_closed(self._file)
        if may_be_long and step.attribute("/iterationEncoding") == "groupBased":
            self._warnings.warn("group-based", GROUP_BASED.format("file"))

    def _load_declared(self, outputs: OutputSequence, step: ArrayStep, number: int) -> None:
        is_numbered = self._files.is_series and (self._order is None or self._order.by_name)
        in_name = self._files.number + number if is_numbered else None
        if not outputs.has_begun:
            shapes = {name: info.shape for name in step.names() if (info := step.info(name))}
            if (adapted := outputs.layout.per_step(shapes)) is not None:
                outputs.layout = adapted
                self._warnings.warn(
                    "per step", "source.layout is of a file; each step is one output"
                )
        live_step = number if self._live else None
        outputs.load(step, alone=False, number=in_name, step=live_step, new_file=not number)
        self._file_is_empty = False
        if not outputs and step.names() and not outputs.has_begun and number:
            raise outputs.outputs.nothing_declared()  # only the first step may be just a mesh

    def _at_end(self, opened: OpenEngine) -> bool:
        """Handle EndOfStream, trusting the status file first. Return True if a file may follow."""
        # Only a file is closed by a destructor. A stream's writer may fail to update its status.
        lost = opened.note.is_abandoned() if self._live else opened.note.life() is WriterState.LOST
        if not self._live and self._files.is_series and (not lost or self._files.has_more()):
            return self._leave_file(closed=not lost)
        if lost:
            self._mark_lost("its writer exited without closing it")
        else:
            self._end_of_data()
        return False

    def _leave_file(self, *, closed: bool) -> bool:
        self._close_file()
        if self._file_is_empty:
            raise self._skip(f"{self._file} contains no complete iteration.")
        if not closed:
            message = f"{self._file} was not closed; only its complete steps were read"
            self._warnings.warn(message, message)
        return True

    def _handle_idle(self, opened: OpenEngine) -> None:
        self._note_quiet()
        if self._live:
            return  # the engine itself detects a dead SST writer
        life = opened.note.life()
        if life is WriterState.LOST:
            self._mark_lost("its writer is gone and did not close it")
        elif not self._follow:
            self._mark_lost("the file is truncated: its writer did not close it")
        elif life is WriterState.UNKNOWN:
            overdue = self._state is StreamState.STALLED or self._idle_s is not None
            if overdue and self._clock() >= self._may_be_silent_at:
                silent_s = opened.note.silent_s()  # this examines the file of every rank
                self._may_be_silent_at = self._clock() + min(SEARCH_S, self._lost_s - silent_s)
                if silent_s > self._lost_s:
                    self._mark_lost(f"nothing was written to it for {silent_s:.0f} s")

    def _mark_lost(self, reason: str) -> None:
        """Mark the producer lost, unless it closed the stream before the connection dropped."""
        stream = self._opened if self._live else None
        if stream is not None and stream.note.life() is WriterState.CLOSED:
            self._end()
        else:
            super()._mark_lost(reason)

    def _break_off(self, error: StreamBroken) -> None:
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
        """Read those that a step lists. openPMD-api writes its table only in the first one."""
        assert self._step is not None
        if hosts := self._step.attribute(HOSTS):
            self._hosts = json.loads(hosts)
        elif RANK_TABLE in self._step.variables():
            shape = self._step.shape(RANK_TABLE)
            if len(shape) == 2:
                table = self._step.fetch([(RANK_TABLE, ((0, 0), shape))])[0]
                self._hosts = parse_rank_table(table.astype(np.int8, copy=False))

    def _release_step(self) -> None:
        if not self._has_more():
            self._end_step()

    def _end_step(self) -> None:
        if self._declared:
            self._declared.keep(0, 0)
        if not self._in_step or self._opened is None:
            return
        self._count_bytes_of(None)
        if self._step is not None:
            self._step.end()
        self._in_step = False
        try:
            self._opened.engine.EndStep()
        except Exception as e:
            self._mark_lost(f"ending a step failed ({error_message(e)})")
        self._step = self._view = None  # only now: it owns buffers that EndStep may fill

    def _close_source(self) -> None:
        self._bursts.close()
        self._end_step()
        self._last_contents = None
        self._decompressor.close()
        if self._opened is not None:
            self._status_file.remove()
        self._close_file()


def _file_order(layout: SourceLayout) -> FileOrder:
    from workflow.streams.layouts.file_order import FileOrder  # loads pydantic

    def steps_once_closed(file: Path) -> Generator[Store]:
        if is_closed(file):
            yield from array_steps(file)

    return FileOrder(layout, steps_once_closed)

"""What the readers of all formats share: the held iteration, counters, stalls and the final state.

RUNNING ⇄ STALLED       no step for `silence_s`, or a step again
   └────────┴──▶ ENDED or PRODUCER_LOST, which are final
"""

from __future__ import annotations

import abc
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from workflow.data.types import StreamState
from workflow.errors import BillowError, DataError, IterationSkipped, StreamBroken
from workflow.streams.layouts.numbering import Stamp
from workflow.streams.openpmd.contents import Contents
from workflow.streams.openpmd.iteration import Iteration
from workflow.streams.openpmd.step import StreamStep, StreamWarnings, read_software
from workflow.streams.readers.held import require_released
from workflow.streams.status import OVER

log = logging.getLogger(__name__)


@dataclass(kw_only=True, slots=True)
class NextStep:
    """An open step and the place of one iteration in it. See `Iteration` for the fields."""

    step: StreamStep
    number: int
    base: str
    hosts: Sequence[str] = ()
    fresh: bool = True
    like: Contents | None = None


class ByteCounter(Protocol):
    """A step or file that counts the bytes that were read from it."""

    bytes_read: int


class StepReader(abc.ABC):
    """A `StreamReader` that holds one iteration at a time.

    A format implements `_next_step` and `_close_source`, and `_release_step` if its steps hold
    resources. When it has no step, it says why with `_note_quiet`, `_end` or `_mark_lost`.

    Args:
        name: Value of `Frame.stream` in the frames that are read.
        silence_s: Seconds of polling in vain until the state becomes STALLED.
        clock: Returns monotonic time in seconds.

    Attributes:
        written_s: Unix time at which the held iteration was recorded; NaN if unknown.
    """

    def __init__(self, name: str, *, silence_s: float, clock: Callable[[], float]) -> None:
        self.name = name
        self.written_s = math.nan
        self._silence_s = silence_s
        self._clock = clock
        self._warnings = StreamWarnings(name)
        self._state = StreamState.RUNNING
        self._closed = False
        self._held: Iteration | None = None
        self._follows_restart = False  # a format sets it for the next iteration
        self._quiet_since: float | None = None
        self._byte_counter: ByteCounter | None = None
        self._stats = {"iterations": 0.0, "bytes_read": 0.0, "gaps": 0.0, "last_iteration": -1.0}

    def poll(self) -> Iteration | None:
        """Return the next iteration, or None if there is none; `state` then tells why.

        Raises:
            DataError: A step is unusable. The reader has moved past it, and polling can continue.
            StreamError: The previous iteration is still held.
        """
        require_released(self.name, self._held)
        if self._closed or self._state in OVER:
            return None
        found = self._next_step()
        if found is None:
            return None
        self._note_progress()
        try:
            self._held = self._parse(found)
        except StreamBroken as e:
            self._break_off(e)
            return None
        except Exception as e:  # includes engine errors and unforeseen malformed data
            error = self._invalid(found.number, e)
            self._release_step()
            raise error from e
        self._held.follows_restart, self._follows_restart = self._follows_restart, False
        self._stats["iterations"] += 1
        self._stats["last_iteration"] = float(found.number)
        return self._held

    def skip_alike(self) -> tuple[list[int], list[Stamp]]:
        """Move past iterations known to have the last one's structure.

        Returns:
            Their numbers, and the stamps of those among the source's first `MAX_LISTED`, or more.
        """
        return [], []

    def note_writer_at(self, iteration: float) -> None:  # noqa: B027
        """Note that the simulation has reached an iteration, so that earlier files are complete."""

    def software(self) -> tuple[str, str]:
        """Return the name and version of the software that wrote the held iteration."""
        step = None if self._held is None else self._held.contents.step
        return read_software(step, self.name)

    def state(self) -> StreamState:
        """Return the state as of the last poll."""
        return self._state

    def stats(self) -> Mapping[str, float]:
        """Return the reader's counters.

        The keys are iterations, bytes_read, gaps (steps that the engine discarded), last_iteration
        (-1 if none) and quiet_s (how long polling has been in vain).
        """
        stats = dict(self._stats)
        if self._byte_counter is not None:
            stats["bytes_read"] += self._byte_counter.bytes_read
        stats["quiet_s"] = 0.0 if self._quiet_since is None else self._clock() - self._quiet_since
        return stats

    def close(self) -> None:
        """Release any held iteration and close the reader."""
        if self._held is not None:
            self._held.release()
        self._closed = True
        self._close_source()

    def _released(self) -> None:
        self._held = None
        self._release_step()

    # ------------------------------------------------------------ what a format supplies

    @abc.abstractmethod
    def _next_step(self) -> NextStep | None:
        """Open the next iteration's step, or update the state and return None."""

    @abc.abstractmethod
    def _close_source(self) -> None:
        """Close the stream or file. This may be called again."""

    def _release_step(self) -> None:  # noqa: B027
        """Free what the last iteration needed."""

    def _parse(self, found: NextStep) -> Iteration:
        """Find the records and boxes of an iteration."""
        return Iteration(
            found.step,
            stream=self.name,
            number=found.number,
            base=found.base,
            hosts=found.hosts,
            on_release=self._released,
            notices=self._warnings,
            fresh=found.fresh,
            like=found.like,
        )

    def _invalid(self, number: int, error: Exception) -> DataError:
        """Return the error for an iteration that cannot be parsed."""
        reason = str(error) if isinstance(error, BillowError) else repr(error)
        return IterationSkipped(
            f"{self._place()}: iteration {number} is not valid openPMD: {reason}"
        )

    def _place(self) -> str:
        """Return how messages name what is being read."""
        return self.name

    def _break_off(self, error: StreamBroken) -> None:
        """Handle a writer that died while a step was being parsed; this is not a data error."""
        self._release_step()
        self._mark_lost(str(error))

    # ------------------------------------------------------------ what a format reports

    def _count_bytes_of(self, counter: ByteCounter | None) -> None:
        """Add the bytes of the previous step or file to the total, and follow this one."""
        if self._byte_counter is not None:
            self._stats["bytes_read"] += self._byte_counter.bytes_read
        self._byte_counter = counter

    def _note_progress(self) -> None:
        """Report that a step has arrived, even an unusable one."""
        self._quiet_since = None
        self._state = StreamState.RUNNING

    def _note_quiet(self) -> None:
        """Report that there is no step now, but that one may follow."""
        now = self._clock()
        if self._quiet_since is None:
            self._quiet_since = now
        if now - self._quiet_since > self._silence_s:
            self._state = StreamState.STALLED

    def _end(self, *, complete: bool = True) -> None:
        """Report that no step will follow. If not `complete`, the format has already said why."""
        self._state = StreamState.ENDED if complete else StreamState.PRODUCER_LOST

    def _mark_lost(self, reason: str) -> None:
        """Report that no step will follow because the writer is gone."""
        self._end(complete=False)
        last = self._stats["last_iteration"]
        log.warning("%s: %s; the last complete iteration is %d", self.name, reason, last)

    @property
    def _has_read_any(self) -> bool:
        return self._stats["iterations"] > 0

"""Track whether a run's stream is running, stalled, ended or has lost its producer.

Readers report the state that they see. A reader that requests data from an unresponsive writer
hangs and cannot report, so the driver also marks the stream stalled when active readers make no
progress. A slow simulation is not stalled: the timeout grows with the recent waits for its outputs.
"""

from __future__ import annotations

import time
from collections import deque

from workflow.data.types import StreamState
from workflow.state.journal import Journal

OVER = (StreamState.ENDED, StreamState.PRODUCER_LOST)
RECENT = 8  # outputs whose waits are remembered
LATE = 3  # times the longest of those waits, after which the stream is stalled
UNKNOWN_PACE = 30  # times `silence_s`, for the second output of a simulation that is not ours


class StreamStatus:
    """Tracks the stream state across producer restarts and journals every change."""

    def __init__(self, journal: Journal, *, silence_s: float, foreign: bool = False) -> None:
        self._journal = journal
        self._foreign = foreign
        self._silence_s = silence_s
        self.state: StreamState | None = None  # None until the first report
        self.producer_state: StreamState | None = None  # from the producer's process, on exit
        self.ends: dict[str, StreamState] = {}  # latest state of each restart generation
        self._stream = ""
        self._stalled_at: float | None = None  # time.monotonic()
        self._progress_at = 0.0
        self._output_at = 0.0  # of the newest output, or of the beginning
        self._silent = False  # a reader has found nothing for `silence_s`
        self._position = -1  # of the newest output
        self._waits_s: deque[float] = deque(maxlen=RECENT)  # for the outputs after the first

    def begin(self, stream: str) -> None:
        """Start tracking a new stream."""
        self._stream = stream
        self.state = self.producer_state = self._stalled_at = None
        self._position = -1
        self._output_at = time.monotonic()
        self.note_progress()

    def over(self) -> bool:
        """Return whether the stream has ended or lost its producer."""
        return self.state in OVER

    def stalled_s(self) -> float:
        """Return the seconds since the stream was marked stalled, or 0 if it is not stalled."""
        return time.monotonic() - self._stalled_at if self._stalled_at is not None else 0.0

    def quiet_s(self) -> float:
        """Return the seconds since a reader last reported an output."""
        return time.monotonic() - self._output_at

    def note_progress(self) -> None:
        """Record that a reader made progress."""
        self._progress_at = time.monotonic()
        self._silent = False

    def note_output(self, position: int, *, waited_s: float) -> None:
        """Record for how long a reader found nothing before the output at this position."""
        if 0 <= self._position < position:
            self._waits_s.append(waited_s)
        self._position = max(self._position, position)
        self._output_at = time.monotonic()

    def note_silence(self, last_iteration: int) -> None:
        """Record that a reader has found nothing for `silence_s`."""
        if self.state is not StreamState.RUNNING:
            self.set_state(StreamState.STALLED, last_iteration)
        elif not self._silent:
            self._silent = True
            self._progress_at = time.monotonic() - self._silence_s

    def check_stall(self, *, asked: bool, last_iteration: int, may_be_slow: bool = False) -> None:
        """Mark the stream stalled if readers were `asked` for too long without progress.

        That is `silence_s`, or longer if the simulation `may_be_slow` and has been so before.
        """
        limit_s = self._usual_limit_s() if may_be_slow else self._silence_s
        if not (asked or self._silent) or self.state is not StreamState.RUNNING:
            self.note_progress()
        elif time.monotonic() - self._progress_at > limit_s:
            self.set_state(StreamState.STALLED, last_iteration)

    def _usual_limit_s(self) -> float:
        if self._foreign and not self._waits_s:
            return UNKNOWN_PACE * self._silence_s
        return max(self._silence_s, LATE * max(self._waits_s, default=0.0))

    def check_end(self, states: set[StreamState | None], last_iteration: int) -> None:
        """End the stream once all readers report an end. Any PRODUCER_LOST takes precedence."""
        if None in states or not states:
            return
        broken = StreamState.PRODUCER_LOST in {*states, self.producer_state}
        self.set_state(StreamState.PRODUCER_LOST if broken else StreamState.ENDED, last_iteration)

    def set_state(self, state: StreamState, last_iteration: int) -> None:
        """Set the state, and journal it if it changed."""
        if state is self.state:
            return
        self.state = self.ends[self._stream] = state
        self._stalled_at = time.monotonic() if state is StreamState.STALLED else None
        self._journal.write(
            "stream/state", value=state.value, stream=self._stream, last_iteration=last_iteration
        )

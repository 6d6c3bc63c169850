"""Track whether a run's stream is running, stalled, ended or has lost its producer.

Readers report the state that they see. A reader that requests data from an unresponsive writer
hangs and cannot report, so the driver also marks the stream stalled when active readers make no
progress.
"""

from __future__ import annotations

import time

from workflow.state.journal import Journal
from workflow.types import StreamState

OVER = (StreamState.ENDED, StreamState.PRODUCER_LOST)


class StreamStatus:
    """Tracks the stream state across producer restarts and journals every change."""

    def __init__(self, journal: Journal, *, silence_s: float) -> None:
        self._journal = journal
        self._silence_s = silence_s
        self.state: StreamState | None = None  # None until the first report
        self.producer_state: StreamState | None = None  # from the producer's process, on exit
        self.ends: dict[str, StreamState] = {}  # latest state of each restart generation
        self._stream = ""
        self._stalled_at: float | None = None  # time.monotonic()
        self._progress_at = 0.0

    def begin(self, stream: str) -> None:
        """Start tracking a new stream."""
        self._stream = stream
        self.state = self.producer_state = self._stalled_at = None
        self.note_progress()

    def over(self) -> bool:
        """Return whether the stream has ended or lost its producer."""
        return self.state in OVER

    def stalled_s(self) -> float:
        """Return the seconds since the stream was marked stalled, or 0 if it is not stalled."""
        return time.monotonic() - self._stalled_at if self._stalled_at is not None else 0.0

    def note_progress(self) -> None:
        """Record that a reader made progress."""
        self._progress_at = time.monotonic()

    def check_stall(self, *, asked: bool, last_iteration: int) -> None:
        """Mark the stream stalled if readers were `asked` for `silence_s` without progress."""
        if not asked or self.state is not StreamState.RUNNING:
            self.note_progress()
        elif time.monotonic() - self._progress_at > self._silence_s:
            self.set_state(StreamState.STALLED, last_iteration)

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

"""Where a run's stream stands: running, stalled, ended, or its producer lost; and since when.

Readers tell what they see. A reader that asks a frozen writer for data hangs in the engine and
tells nothing, so the driver listens, too: with readers at it and no news, the stream is stalled.
"""

from __future__ import annotations

import time

from workflow.state.journal import Journal
from workflow.types import StreamState

OVER = (StreamState.ENDED, StreamState.PRODUCER_LOST)


class StreamStatus:
    """The state of the stream of one epoch after the other, in the journal at every change."""

    def __init__(self, journal: Journal, *, silence_s: float) -> None:
        self._journal, self._silence_s = journal, silence_s
        self.state: StreamState | None = None  # None: nothing has come yet
        self.producer_state: StreamState | None = None  # as its process tells, once it is gone
        self.ends: dict[str, StreamState] = {}  # the newest state of the stream of every epoch
        self._stream = ""
        self._stalled_at: float | None = None  # time.monotonic()
        self._news_at = 0.0

    def begin(self, stream: str) -> None:
        """Another stream."""
        self._stream = stream
        self.state = self.producer_state = self._stalled_at = None
        self.news()

    def over(self) -> bool:
        """Whether the stream has come to an end, of either kind."""
        return self.state in OVER

    def stalled_s(self) -> float:
        """For how long nothing new has come, if the stream is stalled. [s]"""
        return time.monotonic() - self._stalled_at if self._stalled_at is not None else 0.0

    def news(self) -> None:
        """A reader got something from the stream."""
        self._news_at = time.monotonic()

    def listen(self, *, asked: bool, last_iteration: int) -> None:
        """Stalled once there was no news for a silence, with readers `asked` all the while."""
        if not asked or self.state is not StreamState.RUNNING:
            self.news()
        elif time.monotonic() - self._news_at > self._silence_s:
            self.say(StreamState.STALLED, last_iteration)

    def judge(self, states: set[StreamState | None], last_iteration: int) -> None:
        """Over when every reader says so; one broken view makes it broken."""
        if None in states or not states:
            return
        broken = StreamState.PRODUCER_LOST in {*states, self.producer_state}
        self.say(StreamState.PRODUCER_LOST if broken else StreamState.ENDED, last_iteration)

    def say(self, state: StreamState, last_iteration: int) -> None:
        """The stream is in this state now."""
        if state is self.state:
            return
        self.state = self.ends[self._stream] = state
        self._stalled_at = time.monotonic() if state is StreamState.STALLED else None
        self._journal.write(
            "stream/state", value=state.value, stream=self._stream, last_iteration=last_iteration
        )

"""The driver's side of an ensemble whose members the transform actors read; see `members`."""

from __future__ import annotations

import os
import time
from collections import deque
from dataclasses import dataclass, field

from workflow.config.loader import Config
from workflow.data.types import StreamState
from workflow.errors import BillowError, NodeLost
from workflow.ingest.ensemble.feeds import Output
from workflow.ingest.ensemble.history import write_published
from workflow.ingest.ensemble.multiplexer import Multiplexer, Published
from workflow.ingest.messages import FeedUpdate, HeldOutput
from workflow.state.journal import Journal


class MemberStream:
    """The merged stream of an ensemble, which keeps a journal like a producer.

    Args:
        members: Starts the members and orders their outputs.
        journal: Receives the events that a producer process would write.
        epoch: The restart generation.

    Attributes:
        state: RUNNING, until the last member has ended or too many have failed.
        failure: Why the ensemble was given up, or "".
    """

    def __init__(self, members: Multiplexer, journal: Journal, *, epoch: int) -> None:
        self.members = members
        self._journal = journal
        self._began = time.monotonic()
        self.state = StreamState.RUNNING
        self.failure = ""
        journal.write("producer/start", pid=os.getpid(), ranks=[], epoch=epoch)

    def actors(self, config: Config) -> int:
        """Return the number of transform actors. One that computes members has one at a time."""
        if not self.members.in_feeds:
            return config.transforms.count
        ensemble = config.source.ensemble
        assert ensemble is not None
        return min(ensemble.concurrency, ensemble.size)

    def poll(self) -> Published | None:
        """Return the next iteration, if there is one yet."""
        if self.state is not StreamState.RUNNING:
            return None
        try:
            published = self.members.poll()
        except BillowError as e:
            self._fail(e)
            return None
        if published is not None:
            held: HeldOutput = published.output.content
            wall_s = time.monotonic() - self._began
            write_published(self._journal, published.number, held.written_boxes, wall_s=wall_s)
        elif self.members.done:
            self.state = StreamState.ENDED
            self._journal.write("producer/end", value="ended")
        return published

    def catch_up(self, index: int) -> bool:
        """See `Multiplexer.catch_up`."""
        try:
            return self.state is StreamState.RUNNING and self.members.catch_up(index)
        except BillowError as e:
            self._fail(e)
            return False

    def close(self) -> None:
        """End all members."""
        self.members.close()
        self._journal.close()

    def _fail(self, error: BillowError) -> None:
        self.state = StreamState.PRODUCER_LOST
        self.failure = str(error)


@dataclass(eq=False)
class RemoteFeed:
    """A `workflow.ingest.ensemble.feeds.Feed` that stands for one in an actor."""

    actor: str  # "" once that actor is lost
    pid: int | None
    outputs: deque[Output] = field(default_factory=deque)  # that the multiplexer has yet to take
    held: int = 0  # outputs in the actor, whether or not they were published
    reported_state: StreamState = StreamState.RUNNING
    failure: str = ""
    empty_at: float = 0.0
    closed: bool = False

    def poll(self) -> Output | None:
        if self.failure and not self.outputs:
            raise NodeLost(self.failure)
        if not (self.held or self.is_reading()):
            self.empty_at = time.monotonic()
        return self.outputs.popleft() if self.outputs else None

    def state(self) -> StreamState:
        """Report the end only when no output can be lost any more."""
        return StreamState.RUNNING if self.held else self.reported_state

    def close(self) -> None:
        self.closed = True

    def apply(self, update: FeedUpdate, polled_at: float) -> None:
        """Record what the actor found in a call that was made at `polled_at` (`time.monotonic`)."""
        self.outputs += update.outputs
        self.held += len(update.outputs)
        self.reported_state = update.state
        self.failure = update.failure
        if not self.held:
            self.empty_at = polled_at

    def is_reading(self) -> bool:
        """Return whether the actor may find further outputs."""
        running = self.reported_state in (StreamState.RUNNING, StreamState.STALLED)
        return running and not self.failure

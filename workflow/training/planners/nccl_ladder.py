"""Go on when NCCL keeps failing and no host stands out: first with new processes, then with Gloo.

Some network plug-ins cannot create a communicator in a process that has aborted one, and a start
that hangs can only be ended with its process.
"""

from __future__ import annotations

import enum
import logging
from functools import partial
from typing import Any

from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.planners.handshake import Connector

log = logging.getLogger(__name__)


class Rung(enum.Enum):
    """What was last tried since a step succeeded."""

    RETRY = enum.auto()
    LATER_RETRY = enum.auto()  # after a test in which all links worked
    COPYING = enum.auto()  # the learners' state, before their processes end
    STARTING = enum.auto()  # the new processes, all of which the first communicator waits for
    NEW_PROCESSES = enum.auto()


class NcclLadder:
    """Takes the next measure after each link test that explains nothing."""

    def __init__(self, connector: Connector, learners: LearnerGroup) -> None:
        self._connector = connector
        self._learners = learners
        self._rung = Rung.RETRY

    def note_progress(self) -> None:
        self._rung = Rung.RETRY

    def busy(self) -> bool:
        """Return whether the learners are being replaced."""
        if self._rung is Rung.STARTING and not self._learners.expects_learner():
            self._rung = Rung.NEW_PROCESSES
        return self._rung in (Rung.COPYING, Rung.STARTING)

    def climb(self, why: str, *, links_work: bool) -> None:
        """Take the next measure. `why` is NCCL's message."""
        if self._rung is Rung.RETRY and links_work:  # an outage may have passed
            self._rung = Rung.LATER_RETRY
            return
        if self._rung is Rung.NEW_PROCESSES:
            self._connector.give_up_nccl(why)
            return
        log.warning("NCCL keeps failing (%s). Starting all learners in new processes.", why)
        self._rung = Rung.COPYING
        self._learners.state(partial(self._renew, self._learners.steps, why))

    def _renew(self, step: int, why: str, state: Any) -> None:
        if self._learners.source() is not None:  # otherwise this is the checkpoint's state
            self._learners.keep(step, state)
        self._rung = Rung.STARTING
        self._learners.renew(f"NCCL keeps failing: {why}")

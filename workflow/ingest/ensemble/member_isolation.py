"""Compute only one member of a user's simulation in a process at a time.

A solver may keep its settings in the variables of a module, a class or a compiled library. Members
that took turns in one process would then compute with each other's. So before another member
begins, the present one is computed to its end, and its outputs wait in memory. If it is too long
for that, the new member gets a helper process. The order of the outputs is the same either way.
"""

from __future__ import annotations

import sys
import threading
import time
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, ClassVar

from workflow.data.arrays.stored import LARGE_BYTES
from workflow.data.plugins import SHIPPED
from workflow.data.types import StreamState
from workflow.errors import BillowError, NodeLost
from workflow.ingest.ensemble.design import MemberSpec
from workflow.ingest.ensemble.feeds import Feed, Output
from workflow.ingest.ensemble.idle_helpers import keep_idle_helper, take_idle_helper
from workflow.ingest.ensemble.producer_feed import ProducerFeed
from workflow.system.process.helper import HelperLost, HelperProcess
from workflow.system.process.service import Service

AHEAD_S = 2.0  # about what helpers take to start
AHEAD_BYTES = 2**26  # of one member's outputs


def open_member(template: Mapping[str, Any], member: MemberSpec) -> Feed:
    """Return the feed of a member that this process is to compute."""
    if template["use"].partition(".")[0] in SHIPPED:  # Billow's own producers share no state
        return ProducerFeed(template, member)
    if ResidentFeed.present is None or ResidentFeed.present.run_to_end():
        return ResidentFeed(template, member)
    return HelperFeed(template, member)


class ResidentFeed(ProducerFeed):
    """A member in this process, which can be computed ahead of its turns."""

    present: ClassVar[ResidentFeed | None] = None  # the one that has yet to reach its end

    def __init__(self, template: Mapping[str, Any], member: MemberSpec) -> None:
        super().__init__(template, member)
        self._ahead: deque[Output] = deque()
        self._failure: BillowError | None = None  # follows those outputs
        self._is_long = False
        self._thread = threading.current_thread()
        ResidentFeed.present = self

    def run_to_end(self) -> bool:
        """Compute the remaining outputs, and return whether that was quick and took little room."""
        if self._is_long or self._thread is not threading.current_thread():
            return False
        until, size_bytes = None, 0
        with self.global_state.active():
            try:
                while (output := super().poll()) is not None:
                    self._ahead.append(output)
                    size_bytes += output.content.nbytes
                    until = until or time.monotonic() + AHEAD_S  # the first may compile kernels
                    if size_bytes > AHEAD_BYTES or time.monotonic() > until:
                        self._is_long = True
                        return False
            except BillowError as e:
                self._failure = e
        self._end()
        return True

    def poll(self) -> Output | None:
        if self._ahead:
            return self._ahead.popleft()
        if self._failure:
            raise self._failure
        return super().poll()

    def state(self) -> StreamState:
        return StreamState.RUNNING if self._ahead else super().state()

    def close(self) -> None:
        self._ahead.clear()
        self._end()

    def _end(self) -> None:
        if ResidentFeed.present is self:
            ResidentFeed.present = None
        super().close()


class MemberService(Service):
    """Computes one member at a time."""

    def open(self, template: Mapping[str, Any], member: MemberSpec) -> None:
        self._feed = ProducerFeed(template, member)

    def poll(self) -> Output | None:
        return self._feed.poll()

    def finish(self) -> None:
        self._feed.close()
        sys.stdout.flush()  # the helper is killed in the end


class HelperFeed:
    """A member in a helper process. Like one in this process, it computes only when polled."""

    pid: int | None = None
    empty_at = 0.0

    def __init__(self, template: Mapping[str, Any], member: MemberSpec) -> None:
        idle = take_idle_helper(MemberService)
        self._helper = idle or HelperProcess(MemberService, copy_below_bytes=LARGE_BYTES)
        self._state = StreamState.RUNNING
        self._is_computing = False
        self._helper.call(MemberService.open, template, member)

    def poll(self) -> Output | None:
        self._is_computing = True
        try:
            output = self._helper.call(MemberService.poll)
        except HelperLost as e:
            raise NodeLost(f"its process has ended ({e})") from None
        self._is_computing = False
        if output is None:
            self._state = StreamState.ENDED
        return output

    def state(self) -> StreamState:
        return self._state

    def close(self) -> None:
        if not self._is_computing:  # otherwise it has failed, or was interrupted
            with suppress(BillowError):
                self._helper.call(MemberService.finish)
                keep_idle_helper(MemberService, self._helper)
                return
        self._helper.close()

"""The outputs of a member that has no process of its own."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any

from workflow.ensemble.design import MemberSpec
from workflow.ensemble.feeds import Output
from workflow.ensemble.members import MemberProducer
from workflow.errors import NodeLost
from workflow.source_abilities import discard_iterations
from workflow.streams.generator import is_generator
from workflow.streams.global_state import GlobalState
from workflow.streams.openpmd.layout import build_layout
from workflow.streams.openpmd.schema import Layout
from workflow.types import Hosting, StreamState
from workflow.utils.tracebacks import describe_error

log = logging.getLogger(__name__)


class ProducerFeed:
    """Steps a member's producer in the calling thread."""

    pid: int | None = None
    empty_at = 0.0

    def __init__(self, template: Mapping[str, Any], member: MemberSpec) -> None:
        self._isolated: Callable[[], AbstractContextManager[None]] = nullcontext
        if not is_generator(template):  # which has its own state already
            self._isolated = GlobalState(member.seed).active
        with self._isolated():
            self._producer = MemberProducer.of(template, member)
        self._iterations = self._producer.iterations(member.seed, hosting=Hosting.INLINE)
        self._state = StreamState.RUNNING
        self._last: Layout | None = None

    def poll(self) -> Output | None:
        try:
            with self._isolated():
                frames = next(self._iterations, None)
        except (Exception, SystemExit) as e:  # a plug-in may raise anything
            log.info("A member failed.", exc_info=True)
            raise NodeLost(describe_error(e)) from e
        if frames is None:
            self._state = StreamState.ENDED
            return None
        copies = [replace(f, arrays={n: a.copy() for n, a in f.arrays.items()}) for f in frames]
        layout = build_layout(self._producer.series(), copies, "variable_based", last=self._last)
        self._last = replace(layout, variables={})
        return Output.of(layout)

    def state(self) -> StreamState:
        return self._state

    def close(self) -> None:
        with self._isolated():
            discard_iterations(self._iterations)

"""The outputs of a member that has no process of its own."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from workflow.data.abilities.source_abilities import discard_iterations
from workflow.data.types import Hosting, StreamState
from workflow.errors import NodeLost
from workflow.ingest.ensemble.design import MemberSpec
from workflow.ingest.ensemble.feeds import Output
from workflow.ingest.ensemble.members import MemberProducer
from workflow.streams.generator import GeneratorProducer, is_generator
from workflow.streams.openpmd.layout import build_layout
from workflow.streams.openpmd.schema import Layout
from workflow.system.global_state import GlobalState
from workflow.system.output_timer import OutputTimer
from workflow.system.tracebacks import describe_error

log = logging.getLogger(__name__)


class ProducerFeed:
    """Steps a member's producer in the calling thread.

    Attributes:
        global_state: The member's. Keep it active during several polls to swap it only once.
    """

    pid: int | None = None
    empty_at = 0.0

    def __init__(self, template: Mapping[str, Any], member: MemberSpec) -> None:
        self._producer, self.global_state = _isolated_producer(template, member)
        self._iterations = self._producer.iterations(member.seed, hosting=Hosting.INLINE)
        self._state = StreamState.RUNNING
        self._last: Layout | None = None
        self._timer = OutputTimer()

    def poll(self) -> Output | None:
        try:
            with self.global_state.active():
                frames = self._timer.next(self._iterations)
        except (Exception, SystemExit) as e:  # a plug-in may raise anything
            log.info("A member failed.", exc_info=True)
            raise NodeLost(describe_error(e)) from e
        if frames is None:
            self._state = StreamState.ENDED
            return None
        copies = [replace(f, arrays={n: a.copy() for n, a in f.arrays.items()}) for f in frames]
        layout = build_layout(self._producer.series(), copies, "variable_based", last=self._last)
        self._last = replace(layout, variables={})
        return Output.of(layout, self._timer.pace())

    def state(self) -> StreamState:
        return self._state

    def close(self) -> None:
        with self.global_state.active():
            discard_iterations(self._iterations)


def _isolated_producer(
    template: Mapping[str, Any], member: MemberSpec
) -> tuple[MemberProducer, GlobalState]:
    if not is_generator(template):
        state = GlobalState(member.seed)
        with state.active():
            return MemberProducer.of(template, member), state
    built = MemberProducer.of(template, member)  # first, as its arguments may import PyTorch
    assert isinstance(built.producer, GeneratorProducer)
    built.producer.state = GlobalState(member.seed)
    return built, built.producer.state

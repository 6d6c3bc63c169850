"""The released records of a reader and a learner, whose states were flags that anyone could set."""

from __future__ import annotations

from enum import Enum
from typing import Any

from workflow.ingest.scheduling.readers import Connection, ReaderState
from workflow.runtime.executor import ActorFuture, ActorHandle
from workflow.training.membership.learner_member import LearnerMember, Membership
from workflow.types import StreamState


def _settable(flag: Any, field: str, *, on: Enum, off: Enum) -> Any:
    """Return a property that reads like `flag`, and is changed by setting a field."""

    def assign(record: Any, value: bool) -> None:
        if bool(value) != flag.fget(record):
            setattr(record, field, on if value else off)

    return property(flag.fget, assign)


class Member(LearnerMember):
    """A `LearnerMember` with the released constructor and flags."""

    starting = _settable(
        LearnerMember.starting, "membership", on=Membership.STARTING, off=Membership.OUTDATED
    )
    active = _settable(
        LearnerMember.active, "membership", on=Membership.ACTIVE, off=Membership.OUTDATED
    )

    def __init__(
        self,
        name: str,
        node: ActorHandle,
        starting: bool = True,
        active: bool = False,
        behind: ActorFuture | None = None,
    ) -> None:
        super().__init__(name, node, behind=behind)
        self.starting = starting
        self.active = active


class Reader(ReaderState):
    """A `ReaderState` with the released constructor and flags."""

    handshaking = _settable(
        ReaderState.handshaking, "connection", on=Connection.HANDSHAKING, off=Connection.CLOSED
    )
    opened = _settable(ReaderState.opened, "connection", on=Connection.OPEN, off=Connection.CLOSED)
    in_sync = _settable(
        ReaderState.in_sync, "connection", on=Connection.IN_SYNC, off=Connection.OPEN
    )
    disconnected = _settable(
        ReaderState.disconnected, "connection", on=Connection.DISCONNECTED, off=Connection.OPEN
    )

    def __init__(
        self,
        name: str,
        node: ActorHandle,
        host: str | None = None,
        call: ActorFuture | None = None,
        seen: int = -1,
        held: Any = None,
        held_at: float = 0.0,
        empty: bool = False,
        level: bool = False,
        state: StreamState | None = None,
        opened: bool = False,
        at_door: bool = False,
        newcomer: bool = False,
        leaving: bool = False,
        unreadable: int = 0,
        left: bool = False,
        refused_at: float | None = None,
        try_at: float = 0.0,
    ) -> None:
        super().__init__(
            name,
            node,
            host=host,
            call=call,
            last_iteration=seen,
            held=held,
            held_at=held_at,
            empty=empty,
            state=state,
            joined_late=newcomer,
            leaving=leaving,
            unreadable=unreadable,
            refused_at=refused_at,
            retry_at=try_at,
        )
        self.handshaking = at_door
        self.opened = opened
        self.in_sync = level
        self.disconnected = left

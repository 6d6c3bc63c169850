"""Calls between nodes, whatever hosts them: one thread here, Ray actors in
workflow/runtime/ray_executor.py.

A node is a class and its arguments, made where it runs; it knows nothing of remote calls. A call
returns at once. Its first value, the receipt, is small and comes to the caller; its other values,
the payloads, stay where they are and travel only as arguments of later calls, so that big arrays
never pass through the driver and outlive the node that made them.
"""

from __future__ import annotations

import os
import resource
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from workflow.errors import BillowError, NodeLost, PayloadLost


@dataclass(eq=False, kw_only=True)
class ActorHandle:
    """A node that was started. `engine` is what its host needs to reach it."""

    name: str
    kind: str  # transform, shard, learner, reducer
    engine: Any = field(repr=False)
    pid: int | None = None
    host: str | None = None


@dataclass(eq=False, kw_only=True)
class ActorFuture:
    """A call under way or done."""

    node: ActorHandle
    method: str
    receipt: Any = field(repr=False)
    payloads: tuple[Any, ...] = field(repr=False)
    made_at: float = field(default_factory=time.monotonic)  # [s]


@dataclass(frozen=True)
class RefList:
    """A list argument whose items are payloads."""

    items: Sequence[Any]


@dataclass(frozen=True)
class ConcatRefs(RefList):
    """One list argument, joined from payloads that are lists."""


def unflatten(arguments: Sequence[Any], spans: Sequence[tuple[int, bool] | None]) -> list[Any]:
    """Arguments from flat ones; a span is (how many make one list, whether they are joined)."""
    items = iter(arguments)
    arranged: list[Any] = []
    for span in spans:
        if span is None:
            arranged.append(next(items))
            continue
        length, joined = span
        listed = [next(items) for _ in range(length)]
        arranged.append([x for part in listed for x in part] if joined else listed)
    return arranged


def flatten(arguments: Sequence[Any]) -> tuple[list[Any], list[tuple[int, bool] | None]]:
    """The inverse of `unflatten`: payloads of list arguments beside the plain arguments."""
    flat: list[Any] = []
    spans: list[tuple[int, bool] | None] = []
    for argument in arguments:
        if isinstance(argument, RefList):
            spans.append((len(argument.items), isinstance(argument, ConcatRefs)))
            flat.extend(argument.items)
        else:
            spans.append(None)
            flat.append(argument)
    return flat, spans


def process_info() -> dict[str, Any]:
    """Of this process: pid, host and peak memory."""
    peak_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return {"pid": os.getpid(), "host": socket.gethostname(), "peak_bytes": peak_kib * 1024}


class Executor(Protocol):
    """Starts nodes and carries calls to them."""

    def start(
        self, name: str, kind: str, factory: Callable[..., Any], arguments: Mapping[str, Any]
    ) -> tuple[ActorHandle, ActorFuture]:
        """A node, made where it runs; the call gives its {"pid", "host"} once it is there."""
        ...

    def call(
        self,
        node: ActorHandle,
        method: str,
        *arguments: Any,
        payloads: int = 0,
        wait_s: float = 0.0,
    ) -> ActorFuture:
        """Call a method. With `wait_s`, repeat it for so long while it returns None."""
        ...

    def gather(
        self, node: ActorHandle, method: str, *, most: int, payloads: int, wait_s: float
    ) -> ActorFuture:
        """Call a method again and again while it gives something, up to `most` times in a row.

        The receipt is the list of all receipts, or None after `wait_s` without any; `payloads` has
        a tuple for each. For what comes faster than calls can be made.
        """
        ...

    def about(self, node: ActorHandle) -> ActorFuture:
        """Facts of the node's process: pid, host, peak_bytes of memory."""
        ...

    def wait(self, calls: Sequence[ActorFuture], timeout_s: float) -> list[ActorFuture]:
        """Those of the calls that are done, in the given order; all are waited for together."""
        ...

    def result(self, call: ActorFuture) -> Any:
        """The receipt of a call that is done; NodeLost if the node died, else what it raised."""
        ...

    def fetch(self, payload: Any) -> Any:
        """Bring a payload to the caller; PayloadLost if it is gone."""
        ...

    def keep(self, value: Any) -> Any:
        """Make a payload of a value of the caller's."""
        ...

    def kill(self, node: ActorHandle) -> None:
        """Take a node down at once."""
        ...

    def close(self) -> None: ...


class InlineExecutor:
    """All nodes in the caller's thread; a call is done when it returns. Seeded runs repeat."""

    def __init__(self) -> None:
        self._dead: set[ActorHandle] = set()

    def start(
        self, name: str, kind: str, factory: Callable[..., Any], arguments: Mapping[str, Any]
    ) -> tuple[ActorHandle, ActorFuture]:
        node = ActorHandle(name=name, kind=kind, engine=factory(**arguments))
        return node, self.about(node)

    def about(self, node: ActorHandle) -> ActorFuture:
        return ActorFuture(
            node=node, method="start", receipt=process_info() | {"pid": None}, payloads=()
        )

    def call(
        self,
        node: ActorHandle,
        method: str,
        *arguments: Any,
        payloads: int = 0,
        wait_s: float = 0.0,
    ) -> ActorFuture:
        if node in self._dead:
            lost = _Raised(NodeLost(f"{node.name}: taken down"))
            return ActorFuture(node=node, method=method, receipt=lost, payloads=(lost,) * payloads)
        flat, spans = flatten(arguments)
        try:
            plain = unflatten([self.fetch(a) for a in flat], spans)
            returned = getattr(node.engine, method)(*plain)
        except Exception as e:  # kept for `result`, as a remote host would
            return ActorFuture(
                node=node, method=method, receipt=_Raised(e), payloads=(_Raised(e),) * payloads
            )
        receipt, *rest = returned if payloads else (returned,)
        return ActorFuture(node=node, method=method, receipt=receipt, payloads=tuple(rest))

    def gather(
        self, node: ActorHandle, method: str, *, most: int, payloads: int, wait_s: float
    ) -> ActorFuture:
        if node in self._dead:
            return self.call(node, method, payloads=payloads)
        try:
            returned = getattr(node.engine, method)()
        except Exception as e:  # kept for `result`, as a remote host would
            return ActorFuture(node=node, method=method, receipt=_Raised(e), payloads=())
        receipt, *rest = returned or (None,)
        receipts = [receipt] if returned else None
        return ActorFuture(node=node, method=method, receipt=receipts, payloads=(tuple(rest),))

    def wait(self, calls: Sequence[ActorFuture], timeout_s: float) -> list[ActorFuture]:
        if not calls and timeout_s > 0:
            time.sleep(min(timeout_s, 0.005))
        return list(calls)

    def result(self, call: ActorFuture) -> Any:
        return self.fetch(call.receipt)

    def fetch(self, payload: Any) -> Any:
        if isinstance(payload, _Raised):
            raise payload.error
        return payload

    def keep(self, value: Any) -> Any:
        return value

    def kill(self, node: ActorHandle) -> None:
        self._dead.add(node)

    def close(self) -> None:
        self._dead.clear()


def object_exists(host: Executor, payload: Any) -> bool:
    """Whether a payload is still there. It is brought to the caller: for when one was lost."""
    try:
        host.fetch(payload)
    except PayloadLost:
        return False
    return True


@dataclass(frozen=True)
class _Raised:
    error: Exception


RESULT_TIMEOUT_S = 60.0  # for a node's answer at the end


def gather_results(
    host: Executor, calls: Mapping[str, ActorFuture], *, within_s: float = RESULT_TIMEOUT_S
) -> dict[str, Any]:
    """What calls give, by name; those that fail or do not answer are left out."""
    until = time.monotonic() + within_s
    left = dict(calls)
    given: dict[str, Any] = {}
    while left and time.monotonic() < until:
        done = host.wait(list(left.values()), 1.0)
        for name in [n for n, call in left.items() if call in done]:
            try:
                given[name] = host.result(left.pop(name))
            except BillowError:
                continue  # it is gone: it has no answer
    return given

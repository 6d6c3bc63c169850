"""The interface for calling actors, and its inline implementation. See also `ray_executor`.

An actor is an ordinary class, constructed where it runs, that knows nothing of remote calls. A call
returns a future. The method's first return value is small metadata for the caller. The
others (`payloads`) become object references that are passed to later calls, so large arrays bypass
the driver and outlive the actor that produced them.
"""

from __future__ import annotations

import os
import resource
import socket
import sys
import time
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from multiprocessing import connection
from typing import Any, NamedTuple, Protocol, runtime_checkable

from workflow.data.arrays.stored import LocalSource, Source
from workflow.data.recipes import invoke
from workflow.errors import BillowError, DeviceFailed, IterationSkipped, NodeLost, PayloadLost
from workflow.runtime.waits import with_start
from workflow.system.backoff import Backoff
from workflow.system.device_errors import is_device_error

FIRST_PAUSE_S = 2e-4  # of an inline run that has nothing to do
WAKEABLE_S = 0.05  # a pause that the arrival of data ends


@dataclass(eq=False, kw_only=True)
class ActorHandle:
    """A handle to a started actor. `engine` is the executor's own reference to it."""

    name: str
    kind: str  # transform, shard, learner, reducer
    engine: Any = field(repr=False)
    pid: int | None = None
    host: str | None = None
    gpus: str = ""  # the IDs of those that are reserved for it, separated by commas
    known_death: str = ""  # how the run itself has killed its process, if it has


@dataclass(frozen=True)
class Exclusion:
    """The hardware that gets no more actors, or "", and whether a replacement fits elsewhere."""

    hardware: str = ""
    room: bool = False


@dataclass(eq=False, kw_only=True)
class ActorFuture:
    """A pending or completed actor call.

    Attributes:
        node: The actor that was called.
        method: Name of the method.
        reference: Reference to the first return value; read it with `Executor.result`.
        payloads: References to the remaining return values.
        made_at: Time of the call, from `time.monotonic`.
    """

    node: ActorHandle
    method: str
    reference: Any = field(repr=False)
    payloads: tuple[Any, ...] = field(repr=False)
    made_at: float = field(default_factory=lambda: time.monotonic())  # [s]


@dataclass(frozen=True)
class RefList:
    """A list of object references that the actor receives as a list of values."""

    items: Sequence[Any]


@dataclass(frozen=True)
class ConcatRefs(RefList):
    """References to lists that the actor receives as one concatenated list."""


class RefItem(NamedTuple):
    """One item of a stored list or mapping. It can be used like a reference to that item."""

    reference: Any
    position: Hashable


class RefItems(RefItem):
    """An item that is a list. In a `RefList`, it stands for all elements of that list."""


@dataclass(eq=False)
class SharedArgument:
    """A value without references that many calls receive. An executor serialises it only once."""

    value: Any
    serialised: Any = None


# For each entry of a `RefList`: the index of its flat argument, the position in that or None, and
# whether it is `RefItems`.
Selection = list[tuple[int, Hashable, bool]]
# How to rebuild an argument: None for a plain one, or the number of flat arguments and whether to
# concatenate them. If it has `RefItem`s, a third entry selects from those. A lone `RefItem` has
# None as its second entry.
Span = tuple[int, bool] | tuple[int, bool | None, Selection] | None


def unflatten(arguments: Sequence[Any], spans: Sequence[Span]) -> list[Any]:
    """Invert `flatten`, given the values of the flat arguments."""
    items = iter(arguments)
    arranged: list[Any] = []
    for span in spans:
        if span is None:
            arranged.append(next(items))
            continue
        length, joined = span[:2]
        listed = [next(items) for _ in range(length)]
        if len(span) == 3:
            listed = _selected(listed, span[2])
        if joined is None:
            arranged.append(listed[0])
        else:
            arranged.append([x for part in listed for x in part] if joined else listed)
    return arranged


def _selected(values: Sequence[Any], selection: Selection) -> list[Any]:
    selected: list[Any] = []
    for index, position, is_list in selection:
        value = values[index] if position is None else values[index][position]
        selected += value if is_list else [value]
    return selected


def flatten(arguments: Sequence[Any]) -> tuple[list[Any], list[Span]]:
    """Expand each RefList into separate arguments; return them and the spans for `unflatten`."""
    flat: list[Any] = []
    spans: list[Span] = []
    for argument in arguments:
        if isinstance(argument, RefItem):
            spans.append((1, None, [(0, argument.position, False)]))
            flat.append(argument.reference)
        elif not isinstance(argument, RefList):
            spans.append(None)
            flat.append(argument.value if isinstance(argument, SharedArgument) else argument)
        elif any(isinstance(item, RefItem) for item in argument.items):
            references, selection = _distinct(argument.items)
            spans.append((len(references), isinstance(argument, ConcatRefs), selection))
            flat.extend(references)
        else:
            spans.append((len(argument.items), isinstance(argument, ConcatRefs)))
            flat.extend(argument.items)
    return flat, spans


def _distinct(items: Sequence[Any]) -> tuple[list[Any], Selection]:
    """Return references, of which neighbouring `RefItem`s share one, and each item's place."""
    references: list[Any] = []
    selection = []
    for item in items:
        reference, position = item if isinstance(item, RefItem) else (item, None)
        if not references or references[-1] is not reference:
            references.append(reference)
        selection.append((len(references) - 1, position, isinstance(item, RefItems)))
    return references, selection


def actor_index(name: str) -> int:
    """Return the number in an actor's name, such as "learner-2", or 0 for "reducer"."""
    return int(name.rpartition("-")[2]) if "-" in name else 0


@dataclass(kw_only=True)
class ProcessInfo:
    """Where an actor runs.

    Attributes:
        pid: None if it has no process of its own.
        host: The host's name.
        peak_bytes: The largest resident memory so far.
        address: At which other actors reach it.
        gpus: See `ActorHandle`.
        node_id: Ray's ID of its node.
        misplaced: It was given an excluded GPU, and only keeps others off it.
    """

    pid: int | None
    host: str
    peak_bytes: int
    address: str = "127.0.0.1"
    gpus: str = ""
    node_id: str = ""
    misplaced: bool = False


def describe_process() -> ProcessInfo:
    """Return the pid, the host and the peak memory of this process."""
    peak_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return ProcessInfo(pid=os.getpid(), host=socket.gethostname(), peak_bytes=peak_kib * 1024)


class Executor(Protocol):
    """Starts actors and executes calls on them."""

    def start(
        self, name: str, kind: str, factory: Callable[..., Any], arguments: Mapping[str, Any]
    ) -> tuple[ActorHandle, ActorFuture]:
        """Start an actor.

        Args:
            name: Name of the actor, such as "learner-0".
            kind: Its role, which determines the resources that it reserves.
            factory: Constructs the actor in the process where it runs.
            arguments: Keyword arguments for `factory`.

        Returns:
            The handle, and an `about` call that completes once the actor has started.
        """
        ...

    def call(
        self,
        node: ActorHandle,
        method: str,
        *arguments: Any,
        payloads: int = 0,
        wait_s: float = 0.0,
    ) -> ActorFuture:
        """Call a method of an actor, and return a future.

        Args:
            node: The actor.
            method: Name of the method.
            *arguments: Values, object references or RefLists. References are resolved first,
                and then `workflow.data.recipes.Deferred` values.
            payloads: Number of values that the method returns after the first.
            wait_s: Repeat the call for up to this many seconds while it returns None.
        """
        ...

    def gather(
        self,
        node: ActorHandle,
        method: str,
        *,
        most: int,
        payloads: int,
        wait_s: float,
        arguments: Sequence[Any] = (),
        patient: bool = False,
        fetched: bool = False,
    ) -> ActorFuture:
        """Call a method repeatedly and collect up to `most` results in one round trip.

        This is for data that arrives faster than remote calls can be made. The call returns once
        no further result follows at once or, if it is `patient`, after `wait_s` seconds. Inline,
        where nothing may depend on timing, only a result that `has_more` is followed by another.

        Returns:
            A future whose result lists the metadata of each call, or is None if nothing arrived
            within `wait_s` seconds. Its `payloads` holds one tuple of references per call. If the
            caller will have them `fetched`, they travel with the result, and `result` sets them.
        """
        ...

    def about(self, node: ActorHandle) -> ActorFuture:
        """Request the `ProcessInfo` of an actor. The call completes after its earlier ones."""
        ...

    def wait(self, calls: Sequence[ActorFuture], timeout_s: float) -> list[ActorFuture]:
        """Wait up to `timeout_s` for any call; return the completed ones in the given order."""
        ...

    def result(self, call: ActorFuture) -> Any:
        """Return the first value of a completed call, or raise the method's exception.

        Raises:
            NodeLost: The actor died.
            PayloadLost: An object passed as an argument was lost.
        """
        ...

    def fetch(self, payload: Any) -> Any:
        """Return the value of an object reference; raise PayloadLost if it is gone."""
        ...

    def keep(self, value: Any) -> Any:
        """Store a value and return a reference to it."""
        ...

    def share(self, payload: Any) -> Source:
        """Return a reference to arrays by piece ID as a source that any actor can read."""
        ...

    def move(self, sources: Sequence[Source], shard: int) -> ActorFuture | None:
        """Move results of `share` into the object store of a replay shard's node.

        Returns:
            None if nothing has to be copied. Otherwise a call, whose `result` makes the sources
            refer to the copies. If it fails, they remain usable where they are.
        """
        ...

    def group_shards(self, count: int) -> list[list[int]]:
        """Divide replay shards by node. Each group is one actor, named after its first shard."""
        ...

    def beside_shard(
        self, shard: int, work: Callable[[], Any], *, payloads: int = 0
    ) -> ActorFuture:
        """Call a function in a helper process on a replay shard's node. Any thread may do this.

        Its `payloads` further results stay in that node's object store.
        """
        ...

    def wait_for_helpers(self, calls: Sequence[ActorFuture], within_s: float) -> list[ActorFuture]:
        """Wait for calls of `move` or `beside_shard`, in any thread; return the completed ones.

        A helper that completes none of them for `within_s` is killed.
        """
        ...

    def gpus(self) -> float:
        """Return the number of GPUs that actors can use."""
        ...

    def store_bytes(self) -> int:
        """Return the size of the object stores on the learners' nodes, or 0 if there are none."""
        ...

    def shortage(self) -> str:
        """Describe the resources that unstarted actors are waiting for, or return ""."""
        ...

    def is_too_small(self) -> bool:
        """Return whether the `shortage` lasts until more machines join."""
        ...

    def nodes_lost(self) -> int:
        """Return how many machines of the cluster are known to have died."""
        ...

    def kill(self, node: ActorHandle) -> None:
        """Kill an actor immediately."""
        ...

    def exclude(self, node: ActorHandle, *, whole_host: bool) -> Exclusion:
        """Keep new actors off an actor's GPU or, without one or with `whole_host`, its host."""
        ...

    def close(self) -> None: ...


@runtime_checkable
class LogsStacks(Protocol):
    """An executor whose actors are processes."""

    def log_stacks(self, node: ActorHandle) -> None:
        """Log what the threads of an unresponsive actor are doing."""


class OpenCall(NamedTuple):
    """A call that an actor has not answered for `waited_s` seconds."""

    node: ActorHandle
    method: str
    waited_s: float

    def describe(self) -> str:
        if self.method != "start":
            what = f"has not finished '{self.method}'"
        elif self.node.host is None:
            what = "has not started"
        else:
            what = "has not answered"  # `Executor.about`
        return with_start(f"{self.node.name} {what}", self.waited_s)


@runtime_checkable
class HoldsProducers(Protocol):
    """An actor that steps producers. Inline, they would outlive it."""

    def close_producers(self) -> None: ...


def pause_polling(actors: Sequence[Any], pause_s: float, *, at_most_s: float) -> None:
    """Sleep after the polls of some actors have found nothing.

    An actor may have a method `fileno`, whose descriptor becomes readable when data arrives. If all
    return one, the pause lasts until then.
    """
    descriptors = [actor.fileno() for actor in actors if hasattr(actor, "fileno")]
    if actors and len(descriptors) == len(actors) and None not in descriptors:
        connection.wait(descriptors, min(max(pause_s, WAKEABLE_S), at_most_s))
    else:
        time.sleep(max(0.0, min(pause_s, at_most_s)))


class InlineExecutor:
    """Runs all actors synchronously in the calling thread. Seeded runs are reproducible.

    A call with `wait_s` is a poll. It is made only once, because waiting in it would hold up the
    other actors. Instead, `wait` sleeps if there were only polls with empty (false) results.
    """

    def __init__(self) -> None:
        self._dead: set[ActorHandle] = set()
        self._late: dict[ActorHandle, Exception] = {}  # for the next `gather`
        self._worked = False  # since the last `wait`
        self._backoff = Backoff(FIRST_PAUSE_S)
        self._running: tuple[ActorHandle, str] | None = None

    def running(self) -> tuple[ActorHandle, str] | None:
        """Return the actor and the method that are being called, for another thread."""
        return self._running

    def start(
        self, name: str, kind: str, factory: Callable[..., Any], arguments: Mapping[str, Any]
    ) -> tuple[ActorHandle, ActorFuture]:
        node = ActorHandle(name=name, kind=kind, engine=factory(**arguments))
        return node, self.about(node)

    def about(self, node: ActorHandle) -> ActorFuture:
        return ActorFuture(
            node=node, method="start", reference=replace(describe_process(), pid=None), payloads=()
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
            lost = _Raised(NodeLost(f"{node.name}: the actor was killed"))
            return ActorFuture(
                node=node, method=method, reference=lost, payloads=(lost,) * payloads
            )
        flat, spans = flatten(arguments)
        self._running = node, method
        try:
            plain = unflatten([self.fetch(a) for a in flat], spans)
            returned = invoke(getattr(node.engine, method), plain)
        except Exception as e:  # deferred to `result`, as for a remote call
            self._worked |= isinstance(e, IterationSkipped)
            return ActorFuture(
                node=node, method=method, reference=_Raised(e), payloads=(_Raised(e),) * payloads
            )
        finally:
            self._running = None
        result, *rest = returned if payloads else (returned,)
        if not wait_s or result:
            self._worked = True
        return ActorFuture(node=node, method=method, reference=result, payloads=tuple(rest))

    def gather(
        self,
        node: ActorHandle,
        method: str,
        *,
        most: int,
        payloads: int,
        wait_s: float,
        arguments: Sequence[Any] = (),
        patient: bool = False,
        fetched: bool = False,
    ) -> ActorFuture:
        if node in self._dead:
            return self.call(node, method, payloads=payloads)
        results: list[Any] = []
        found: list[tuple[Any, ...]] = []
        self._running = node, method
        try:
            if node in self._late:
                raise self._late.pop(node)
            while returned := getattr(node.engine, method)(*arguments):
                results.append(returned[0])
                found.append(tuple(returned[1:]))
                if len(results) == most or not getattr(returned[0], "has_more", False):
                    break
        except Exception as e:  # deferred to `result`, as for a remote call
            self._worked |= isinstance(e, IterationSkipped)
            if not results:
                return ActorFuture(node=node, method=method, reference=_Raised(e), payloads=())
            self._late[node] = e
        finally:
            self._running = None
        self._worked |= bool(results)
        return ActorFuture(
            node=node, method=method, reference=results or None, payloads=tuple(found)
        )

    def wait(self, calls: Sequence[ActorFuture], timeout_s: float) -> list[ActorFuture]:
        if self._worked:
            self._backoff.reset()
        elif timeout_s > 0:
            actors = [call.node.engine for call in calls]
            pause_polling(actors, self._backoff.next_s(), at_most_s=timeout_s)
        self._worked = False
        return list(calls)

    def result(self, call: ActorFuture) -> Any:
        return self.fetch(call.reference)

    def fetch(self, payload: Any) -> Any:
        if isinstance(payload, RefItem):
            return self.fetch(payload.reference)[payload.position]
        if isinstance(payload, _Raised):
            raise payload.error
        return payload

    def keep(self, value: Any) -> Any:
        return value

    def share(self, payload: Any) -> Source:
        return LocalSource(self.fetch(payload))

    def move(self, sources: Sequence[Source], shard: int) -> ActorFuture | None:
        return None

    def group_shards(self, count: int) -> list[list[int]]:
        return [[*range(count)]]

    def beside_shard(
        self, shard: int, work: Callable[[], Any], *, payloads: int = 0
    ) -> ActorFuture:
        helper = ActorHandle(name="the helper", kind="helper", engine=work)
        return self.call(helper, "__call__", payloads=payloads)

    def wait_for_helpers(self, calls: Sequence[ActorFuture], within_s: float) -> list[ActorFuture]:
        return list(calls)

    def gpus(self) -> float:
        torch = sys.modules.get("torch")  # building a model has loaded it
        return float(torch is not None and torch.cuda.is_available())  # all use the current one

    def store_bytes(self) -> int:
        return 0

    def shortage(self) -> str:
        return ""

    def is_too_small(self) -> bool:
        return False

    def nodes_lost(self) -> int:
        return 0

    def kill(self, node: ActorHandle) -> None:
        self._dead.add(node)
        if isinstance(node.engine, HoldsProducers):
            node.engine.close_producers()

    def exclude(self, node: ActorHandle, *, whole_host: bool) -> Exclusion:
        return Exclusion()

    def close(self) -> None:
        self._dead.clear()


def result_of(host: Executor, call: ActorFuture) -> Any:
    """Like `Executor.result`, but raise DeviceFailed if the error is that of a learner's GPU."""
    try:
        return host.result(call)
    except NodeLost:
        raise
    except Exception as e:
        text = f"{type(e).__name__}: {e}"
        if call.node.kind == "learner" and is_device_error(text):
            raise DeviceFailed(f"{call.node.name}: {text.splitlines()[0][:300]}") from e
        raise


class ItemFetcher:
    """Like `Executor.fetch`, but it fetches an object only once for all of its `RefItem`s."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor
        self._fetched: dict[int, tuple[Any, Any]] = {}  # each reference and its value, by its ID

    def __call__(self, payload: Any) -> Any:
        if not isinstance(payload, RefItem):
            return self._executor.fetch(payload)
        reference = payload.reference
        if id(reference) not in self._fetched:
            self._fetched[id(reference)] = reference, self._executor.fetch(reference)
        return self._fetched[id(reference)][1][payload.position]


def object_exists(host: Executor, payload: Any) -> bool:
    """Return whether an object still exists. This fetches it, so use it only after a loss."""
    try:
        host.fetch(payload)
    except PayloadLost:
        return False
    return True


@dataclass(frozen=True)
class _Raised:
    error: Exception


RESULT_TIMEOUT_S = 60.0  # for an actor's result at the end of a run


def gather_results(
    executor: Executor, calls: Mapping[str, ActorFuture], *, within_s: float = RESULT_TIMEOUT_S
) -> dict[str, Any]:
    """Return the results of calls by name, omitting those that fail or time out."""
    until = time.monotonic() + within_s
    left = dict(calls)
    given: dict[str, Any] = {}
    while left and time.monotonic() < until:
        done = executor.wait(list(left.values()), 1.0)
        for name in [n for n, call in left.items() if call in done]:
            try:
                given[name] = result_of(executor, left.pop(name))
            except BillowError:
                continue  # a failed call has no result
    return given

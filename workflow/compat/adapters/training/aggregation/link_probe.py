"""Measure the bandwidth between reducers once, after all have started.

Reducers on the same host share memory, so only links between hosts are measured.
"""

from __future__ import annotations

import statistics
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from functools import partial

from workflow.averaging.plans import LinkCosts
from workflow.errors import BillowError
from workflow.runtime.dispatcher import DriverContext
from workflow.runtime.executor import ActorFuture, ActorHandle

PROBE_BYTES = 4 * 2**20
TIMES = 3  # probes per link; the fastest counts, since the others include unrelated delays

Pair = tuple[int, int]


class LinkProbe:
    """Sends probes between all pairs of hosts, one at a time."""

    def __init__(
        self,
        driver: DriverContext,
        nodes: Sequence[ActorHandle],
        *,
        measured: Callable[[LinkCosts], None],
        lose: Callable[[ActorHandle, BillowError], None],
    ) -> None:
        self._driver, self._nodes, self._measured, self._lose = driver, nodes, measured, lose
        self._took_s: dict[Pair, list[float]] = defaultdict(list)
        self._pairs = deque(
            (a, b)
            for a, source in enumerate(nodes)
            for b, target in enumerate(nodes)
            if source.host != target.host
            for _ in range(TIMES)
        )
        self._next()

    def _next(self) -> None:
        if not self._pairs:
            if self._took_s:
                self._conclude()
            return
        a, b = self._pairs.popleft()
        made = self._ask(a, "probe", PROBE_BYTES, payloads=1)
        # Use a new object each time, because the target's host caches what it fetches.
        self._expect(made, lambda _: self._fetch((a, b), made))

    def _fetch(self, pair: Pair, made: ActorFuture) -> None:
        began = time.monotonic()

        def came(_: object) -> None:
            self._took_s[pair].append(time.monotonic() - began)
            self._next()

        self._expect(self._ask(pair[1], "took", made.payloads[0]), came)

    def _expect(self, call: ActorFuture, take: Callable[[object], None]) -> None:
        self._driver.dispatcher.expect(
            call, take, partial(self._lose, call.node), within_s=self._driver.patience_s
        )

    def _ask(self, cell: int, method: str, argument: object, payloads: int = 0) -> ActorFuture:
        return self._driver.executor.call(self._nodes[cell], method, argument, payloads=payloads)

    def _conclude(self) -> None:
        quickest = {pair: min(times) for pair, times in self._took_s.items()}
        usual = statistics.median(quickest.values())
        slower = {pair: took / usual for pair, took in quickest.items()}
        self._driver.journal.write(
            "reducer/links",
            value=PROBE_BYTES / usual,
            slower={f"{a}>{b}": ratio for (a, b), ratio in slower.items()},
        )
        self._measured(LinkCosts(bytes_per_s=PROBE_BYTES / usual, slower=slower))

"""Latency of averaging with several reducers, including when one is killed or stopped.

    python -m benchmarks.aggregation.averaging [--values 1000000] [--rounds 30]
    python -m benchmarks.aggregation.averaging --virtual
    python -m benchmarks.aggregation.averaging --bytes

Four reducer processes average four gradients. One receives SIGKILL during a round, and later
another receives SIGSTOP. Prints a Markdown table in ms of the median round, the faulted round and
the slowest round after it. Every mean is verified.

`--virtual` simulates the peers in memory and kills each after each of its messages, with 20 arrival
orders. It reports the slowest round, assuming 20 ms per message and 100 ms to detect a failure.

`--bytes` reports the bytes that the busiest of n peers sends in a round, counting every hop.
"""

from __future__ import annotations

import argparse
import os
import signal
import tempfile
import time
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.rows import row, show
from learners.reducers import mean
from learners.reducers.averager import Averager
from learners.testing.averaging import SimulatedPeers
from learners.testing.voting import StepFaults
from workflow.averaging import Averaging, Direct, Grid, Mesh, Ring
from workflow.averaging.plans import LinkCosts, traffic
from workflow.compat.adapters.training.aggregation.base import StepGradients
from workflow.compat.adapters.training.aggregation.sharded import ShardedAggregator
from workflow.runtime.dispatcher import Dispatcher, DriverContext, RestartBudget
from workflow.runtime.executor import Executor
from workflow.runtime.ray_executor import RayExecutor
from workflow.state.journal import Journal
from workflow.state.ledger import Ledger
from workflow.types import Array, Gradient

PATIENCE_S = 60.0
OFFER_MB = 4
COUNT = 4
PLANS = (Direct(), Ring(), Grid(), Mesh(rows=2, columns=2))


class Rounds:
    """Reducers without a run around them."""

    def __init__(
        self, host: Executor, averaging: Averaging, *, journal: Journal, values: int
    ) -> None:
        self.host, self.inbox = host, Dispatcher(host)
        driver = DriverContext(
            host=host,
            inbox=self.inbox,
            ledger=Ledger(),
            journal=journal,
            restarts=RestartBudget(limit=9),
            patience_s=PATIENCE_S,
        )
        self.reducers = ShardedAggregator(
            driver,
            start=lambda name: host.start(name, "reducer", Averager, {}),
            count=COUNT,
            averaging=averaging,
            quorum=COUNT,
        )
        rng = np.random.default_rng(0)
        self.offers = rng.standard_normal((COUNT, values), dtype=np.float32)
        self.right: Array = mean(self.offers)
        self.step = 0
        while any(node.host is None for node in self.reducers.nodes):
            self.inbox.turn(0.1)

    def take(self, *, strike: tuple[int, signal.Signals] | None = None) -> dict[str, Any]:
        """One mean; returns what is told of it, and `took_s`. `strike`: a reducer and a signal."""
        names = [f"learner-{i}" for i in range(COUNT)]
        offers = {
            name: self.host.keep(
                Gradient(learner=name, step=self.step, part=i, values=row, rows=(), digest="")
            )
            for i, (name, row) in enumerate(zip(names, self.offers, strict=True))
        }
        came: list[Any] = []
        began = time.perf_counter()
        offered = StepGradients(
            step=self.step, payloads=offers, expected=names, decided=lambda *told: came.extend(told)
        )
        self.reducers.reduce(offered)
        if strike is not None:
            pid = self.reducers.nodes[strike[0]].pid
            assert pid is not None
            os.kill(pid, strike[1])
        while not came:
            self.inbox.turn(0.05)
            self.reducers.watch()
        receipt, update = came
        took_s = time.perf_counter() - began
        if not np.array_equal(self.host.fetch(update).values, self.right):
            raise AssertionError(f"step {self.step}: the result is not the mean of all gradients.")
        self.step += 1
        return {**receipt, "took_s": took_s}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--values", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--virtual", action="store_true", help="simulate the peers in memory")
    parser.add_argument("--bytes", action="store_true", help="report the traffic of each plan")
    asked = parser.parse_args()
    if asked.bytes:
        on_the_wire()
        return
    if asked.virtual:
        in_virtual_time()
        return
    host = RayExecutor(address=None, object_store_mb=512, cpus={}, gpus={})
    print("| averaging | median | killed | slowest after | stopped | slowest after |")
    print("|---|---|---|---|---|---|")
    try:
        for averaging in PLANS:
            with tempfile.TemporaryDirectory() as folder:
                journal = Journal(Path(folder) / "run.jsonl", source="run")
                rounds = Rounds(host, averaging, journal=journal, values=asked.values)
                take = partial(_times, rounds, asked.rounds)
                cells = [
                    np.median(take()[1:]),
                    *_struck(take(strike=(3, signal.SIGKILL))),
                    *_struck(take(strike=(1, signal.SIGSTOP))),
                ]
                print(f"| {averaging} | " + " | ".join(f"{1e3 * s:.0f}" for s in cells) + " |")
                for node in rounds.reducers.nodes:
                    host.kill(node)
    finally:
        host.close()


def on_the_wire() -> list[dict[str, Any]]:
    """MB that the busiest peer sends until all have the mean of 4 MB from each; beside gloo."""
    rows = []
    for count in (4, 8, 16, 32):
        ring = 2 * (count - 1) / count * OFFER_MB  # sums in float32, as gloo has them
        for averaging in (Direct(), Ring(), Grid()):
            plan = averaging.plan(range(count), size=0, links=LinkCosts())
            sent: Counter[int] = Counter()
            for (cell, _), pieces in traffic(plan).items():
                sent[cell] += pieces
            mb = max(sent.values()) / plan.pieces * 2 * OFFER_MB  # ours are in float64
            rows.append(row(f"{averaging}, n = {count}", "MB", mb, "gloo's ring", ring))
        to_all = count * OFFER_MB
        rows.append(row(f"single reducer, n = {count}", "MB", to_all, "gloo's ring", ring))
    show("data sent by the busiest peer per round", rows, 1)
    return rows


def in_virtual_time() -> None:
    """A line for each plan."""
    print("| four peers | no fault | one killed | one stopped |")
    print("|---|---|---|---|")
    names = [f"peer-{i}" for i in range(COUNT)]
    for averaging in PLANS:
        deaths = [StepFaults(dies_after={n: sent}) for n in names for sent in range(4 * COUNT)]
        kinds = ([StepFaults()], deaths, [StepFaults(frozen=[name]) for name in names])
        slowest = (max(_meet(names, averaging, faults) for faults in kind) for kind in kinds)
        print(f"| {averaging} | " + " | ".join(f"{1e3 * s:.0f}" for s in slowest) + " |")


def _meet(names: list[str], averaging: Averaging, faults: StepFaults) -> float:
    """Of 20 orders of arrival the slowest; AssertionError if a survivor has another mean."""
    vectors = {name: np.full(12, float(1 << i)) for i, name in enumerate(names)}
    slowest = 0.0
    for seed in range(20):
        met = SimulatedPeers(
            vectors, averaging, faults=faults, rng=np.random.default_rng(seed)
        ).run()
        right = sum(vectors[name] for name in met.counted) / len(met.counted)
        lost = {*faults.dies_after, *faults.frozen}
        assert met.means.keys() >= set(names) - lost
        assert all(np.array_equal(one, right) for one in met.means.values())
        slowest = max(slowest, met.took_s)
    return slowest


def _times(
    rounds: Rounds, count: int, strike: tuple[int, signal.Signals] | None = None
) -> list[float]:
    return [rounds.take(strike=None if i else strike)["took_s"] for i in range(count)]


def _struck(times: list[float]) -> tuple[float, float]:
    return times[0], max(times[1:])


if __name__ == "__main__":
    main()

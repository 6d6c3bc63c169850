"""Reducers driven by hand, on one thread, whose answers can be held back."""

import time
from dataclasses import replace

import numpy as np

from learners.reducers.averager import Averager
from tests.support.fake_clock import FakeClock
from workflow.averaging import Direct
from workflow.compat.adapters.training.aggregation import sharded
from workflow.compat.adapters.training.aggregation.base import StepGradients
from workflow.compat.adapters.training.aggregation.sharded import (
    AggregationAttempt,
    ShardedAggregator,
)
from workflow.errors import NodeLost
from workflow.runtime.dispatcher import Dispatcher, DriverContext, RestartBudget
from workflow.runtime.executor import InlineExecutor
from workflow.state.ledger import Ledger
from workflow.training import stragglers
from workflow.types import Gradient

NAMES = ["learner-0", "learner-1", "learner-2"]


def use_fake_clock(monkeypatch):
    """Put the reducers' timeouts on a clock that the test advances, and return that clock."""
    clock = FakeClock().install(monkeypatch, ShardedAggregator, Dispatcher, HeldHost)
    monkeypatch.setattr(
        sharded,
        "AggregationAttempt",
        lambda **kw: AggregationAttempt(began=clock.monotonic(), **kw),
    )
    monkeypatch.setattr(stragglers, "LEAST_S", 0.02)
    return clock


class HeldHost(InlineExecutor):
    """Nodes in one thread, whose answers can be held back."""

    def __init__(self):
        super().__init__()
        self.held, self.hold_new, self.collect_s = set(), False, 0.0

    def start(self, *arguments):
        node, call = super().start(*arguments)
        if self.hold_new:
            self.held.add(node)
        return node, call

    def call(self, *arguments, **options):
        return replace(super().call(*arguments, **options), made_at=time.monotonic())

    def wait(self, calls, timeout_s):
        return [call for call in calls if self.answers(call)]

    def answers(self, call):
        if call.method == "collect" and time.monotonic() - call.made_at < self.collect_s:
            return False
        return call.node not in self.held


class Reducing:
    """So many reducers, driven by hand."""

    patience_s = 60.0

    def __init__(self, journal, count):
        self.host, self.decided = HeldHost(), []
        self.inbox = Dispatcher(self.host)
        driver = DriverContext(
            host=self.host,
            inbox=self.inbox,
            ledger=Ledger(),
            journal=journal,
            restarts=RestartBudget(limit=99),
            patience_s=self.patience_s,
        )
        self.all = self.reducers(driver, count)
        self.turn()
        for step in range(5):
            self.reduce(step)
            self.turn()

    def reducers(self, driver, count):
        start = lambda name: self.host.start(name, "reducer", Averager, {})  # noqa: E731
        return ShardedAggregator(driver, start=start, count=count, averaging=Direct(), quorum=1)

    def reduce(self, step):
        ones = {"step": step, "values": np.ones(9, np.float32), "rows": (), "digest": ""}
        offers = {name: Gradient(learner=name, part=i, **ones) for i, name in enumerate(NAMES)}
        decided = lambda receipt, update: self.decided.append(receipt["step"])  # noqa: E731
        self.all.reduce(StepGradients(step=step, expected=NAMES, decided=decided, payloads=offers))

    def turn(self, times=6):
        for _ in range(times):
            self.inbox.turn(0)
            self.all.watch()

    def kill(self, node):
        self.host.held.discard(node)
        self.host.kill(node)
        self.all.lose(node, NodeLost("killed"))

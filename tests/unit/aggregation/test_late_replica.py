"""A replica that is excluded for an earlier step may already have answered the current one."""

from types import SimpleNamespace
from unittest.mock import Mock

from workflow.compat.adapters.training.aggregation.base import StepGradients
from workflow.compat.adapters.training.aggregation.replicated import ReplicatedAggregator
from workflow.runtime.executor import ActorHandle


def test_the_remaining_honest_replicas_are_awaited():
    driver, decided, handlers = Mock(), [], {}
    driver.host.call = lambda node, *_, **__: SimpleNamespace(node=node, payloads=[None])
    aggregator = ReplicatedAggregator(
        driver,
        start=lambda name: (ActorHandle(name=name, kind="reducer", engine=None), Mock()),
        copies=3,
    )

    def record(result, update):
        decided.append(result["digest"])

    for step, answers in enumerate([[(0, 0), (0, 2)], [(0, 1), (1, 1), (1, 0), (1, 2)]]):
        aggregator.reduce(
            StepGradients(step=step, payloads={}, expected=[], unverified=[], decided=record)
        )
        handlers[step] = [call.args[1] for call in driver.inbox.expect.call_args_list[-3:]]
        for of_step, replica in answers:
            handlers[of_step][replica]({"digest": "wrong" if replica == 1 else "right"})
    assert decided == ["right", "right"]
    assert [node.name for node in aggregator.nodes] == ["reducer-0", "reducer-2"]

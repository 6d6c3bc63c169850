"""A call with a small payload must not abort the driver when its actor dies at that moment."""

import time

import numpy as np
import pytest

from workflow.errors import NodeLost, PayloadLost
from workflow.runtime.executor import RefList
from workflow.runtime.ray_executor import RayExecutor, _invocation

pytestmark = pytest.mark.slow


class Arrays:
    def make(self, size, pause_s=0.0):
        time.sleep(pause_s)
        return None, np.ones(size, np.uint8)

    def sizes(self, arrays):
        return [int(array.sum()) for array in arrays]


@pytest.fixture
def executor(ray_session):
    executor = RayExecutor(address=None, object_store_mb=256, cpus={"learner": 1000}, gpus={})
    yield executor
    executor.close()


def started(executor, name):
    actor, call = executor.start(name, "shard", Arrays, {})
    executor.result(call)
    return actor


def made(executor, actor, size):
    call = executor.call(actor, "make", size, payloads=1)
    executor.fetch(call.payloads[0])  # it may be pending for a moment after the result
    return call.payloads[0]


def test_only_objects_in_the_store_are_top_level_arguments(executor):
    maker, taker = started(executor, "shard-0"), started(executor, "shard-1")
    small, large = made(executor, maker, 10), made(executor, maker, 10**6)
    pending = executor.call(maker, "make", 20, 0.5, payloads=1).payloads[0]
    payloads = RefList([small, large, pending, small])
    _, top_level = _invocation("sizes", [payloads])
    assert top_level == [large]
    assert executor.result(executor.call(taker, "sizes", payloads)) == [10, 10**6, 20, 10]

    never = executor.call(maker, "make", 20, 60.0, payloads=1).payloads[0]
    call = executor.call(taker, "sizes", RefList([never]))
    executor.kill(maker)
    with pytest.raises(PayloadLost):
        executor.result(call)


def test_calls_to_actors_that_are_dying_only_fail(executor):
    """These learners never get their CPUs, so a hundred of them die within seconds."""
    maker = started(executor, "shard-0")
    for i in range(100):
        learner, _ = executor.start(f"learner-{i}", "learner", Arrays, {})
        payloads = RefList([made(executor, maker, 10)])
        executor.kill(learner)
        calls = [executor.call(learner, "sizes", payloads) for _ in range(30)]
        with pytest.raises(NodeLost):
            executor.result(calls[-1])

"""The tables of iteration numbers behave like dicts and stay small."""

import pickle

from hypothesis import given, settings
from hypothesis import strategies as st

from workflow.data.progressions import Progressions
from workflow.ingest.messages import IterationInfo
from workflow.ingest.scheduling.reconcile import ArrivalOrder
from workflow.state.ledger import Ledger


@settings(deadline=None, derandomize=True)
@given(st.lists(st.tuples(st.integers(-2, 3), st.integers(0, 1))))
def test_it_equals_a_dict(steps):
    table, plain, key, value = Progressions(), {}, 0, 0
    for key_step, value_step in steps:
        key, value = key + key_step, value + value_step
        table.add(key, value)
        plain.setdefault(key, value)
    assert (dict(table), len(table)) == (plain, len(plain))
    assert all(table.get(key) == plain.get(key) for key in range(-9, 40))


def test_the_order_of_a_regular_stream_takes_constant_space():
    order = ArrivalOrder("s", Ledger(), foreign=True)
    for i in range(2000):
        info = IterationInfo(number=10 * i, time_s=0, boxes=[], records=(), size_bytes=0, steps=[i])
        assert order.report(info) == i
        order.assigned(10 * i)
    assert len(pickle.dumps({**vars(order), "_ledger": None})) < 1000

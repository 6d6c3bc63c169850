"""What a call needs is gone with a machine, and nobody else is: no node is blamed for it.

On one thread, where payloads vanish when they are asked for. Machines that really die:
tests/chaos/test_lost_machine.py.
"""

import pytest

from workflow.errors import PayloadLost
from workflow.runtime.executor import InlineExecutor, flatten

UNLIKE = "learners.use=tests.support.plugins.faulty_learners:Unlike"
SHORT = "source.producer.last_step=40"
SPARSE = "reducer.compression={use: 'learners.reducers.compression:HardThreshold', density: 0.1}"


def is_plain(argument):
    return argument is None or isinstance(argument, int | str | dict)


class Leaky(InlineExecutor):
    """Loses the first payload of the so-manyth call of a `method`."""

    method, number = "", 0

    def __init__(self):
        super().__init__()
        self._gone, self._calls = [], 0

    def call(self, node, method, *arguments, **more):
        if method == self.method:
            self._calls += 1
            if self._calls == self.number:
                self._gone.append(next(a for a in flatten(arguments)[0] if not is_plain(a)))
        return super().call(node, method, *arguments, **more)

    def fetch(self, payload):
        if any(payload is one for one in self._gone):
            raise PayloadLost("its machine is gone")
        return super().fetch(payload)


@pytest.fixture
def leaky(run_small, monkeypatch):
    """Run the small workflow, and lose something on the way."""

    def run(*overrides, method, number=4):
        monkeypatch.setattr("workflow.driver.base_run.InlineExecutor", Leaky)
        monkeypatch.setattr(Leaky, "method", method)
        monkeypatch.setattr(Leaky, "number", number)
        finished = run_small(SHORT, *overrides, inline=True)
        assert finished.summary["status"] in ("ended", "stopped"), finished.explain()
        assert finished.summary["restarts"] == 0, finished.explain()
        assert finished.summary["suspects"] == {}
        assert finished.summary["weights_agree"]
        assert finished.summary["ledger_closed"], finished.summary["ledger"]["open"]
        return finished

    return run


@pytest.mark.medium
@pytest.mark.parametrize(
    ("how", "which", "event"),
    [
        ((), 1, "reduce/rolled_back"),  # a batch
        (("reducer.redundancy=3", UNLIKE, "reducer.tolerance=1e-4"), 1, "reduce/rolled_back"),
        ((SPARSE,), 3, "optimizer/lost"),
        (("reducer.sends=weights",), 3, "optimizer/lost"),
    ],
    ids=["batch", "voted gradient", "residual", "moments"],
)
def test_a_block_whose_input_is_lost_is_planned_again(leaky, monkeypatch, how, which, event):
    def lose_in_step_3(self, node, method, *arguments, **more):
        if method == "train" and 3 in flatten(arguments)[0][0].steps and not self._gone:
            self._gone += flatten([arguments[which]])[0][-1:]
        return InlineExecutor.call(self, node, method, *arguments, **more)

    monkeypatch.setattr(Leaky, "call", lose_in_step_3)
    run = leaky("learners.count=3", "limits.max_steps=6", *how, method="train")
    assert len(run.events(event)) == 1
    assert [len(e["used"]) for e in run.events("reduce/update")] == [3] * 6


@pytest.mark.medium
def test_samples_that_are_lost_on_their_way_are_reported(leaky, monkeypatch):
    def lose_an_insertion(self, node, method, *arguments, **more):
        if method == "serve" and arguments[2:] and not self._gone:
            self._calls += 1
            self._gone += arguments[2].items[:1] if self._calls == 4 else []
        return InlineExecutor.call(self, node, method, *arguments, **more)

    monkeypatch.setattr(Leaky, "call", lose_an_insertion)
    run = leaky(method="serve")
    assert len(run.events("sample/lost")) == 1


def test_a_gradient_that_is_lost_is_like_no_other(leaky):
    votes = (
        "learners.count=3",
        "replay.micro_batches=1",
        "reducer.quorum=1",
        "reducer.redundancy=3",
    )
    unlike = ("learners.use=tests.support.plugins.faulty_learners:Unlike", "reducer.tolerance=1e-4")
    run = leaky(*votes, *unlike, "limits.max_steps=5", method="distances", number=3)
    assert sorted(len(e["agreed"]) for e in run.events("vote/near")) == [2, 3, 3, 3, 3]

"""The driver's share of validation: it chooses samples, and the learners do the rest."""

from types import SimpleNamespace

import numpy as np
import pytest

from workflow.config.schema import ValidationConfig
from workflow.data.abilities.model_abilities import Draws, Predicts, supports
from workflow.data.recipes import Deferred, invoke
from workflow.data.types import Box, Sample
from workflow.data.windows.steps import count_steps, single_step, step_shapes
from workflow.runtime.executor import InlineExecutor
from workflow.training.validation.validator import Validator

WINDOWS = 3


class Learner:
    def evaluate_windows(self, windows):
        losses = {name: {"total": float(a["target"].mean())} for name, a in windows.items()}
        return {"losses": losses, "rows": dict.fromkeys(windows, 1), "busy_s": 0.0}

    def predict(self, arrays):
        return {"target": arrays["target"]}


class Halving:
    calls = 0

    def normalise(self, name, values, moments):
        self.calls += 1
        return values / 2

    def denormalise(self, name, values, moments):
        return values * 2


class Learners:
    """Records the calls without running them."""

    initial_state = ()
    provisional = None

    def __init__(self, count):
        self.count, self.calls, self.listed = count, [], 0

    def evaluators(self):
        self.listed += 1
        return range(self.count)

    def validate(self, node, method, request, *, take, kind=""):
        self.calls.append((method, request, take))


def unrolled(value, steps=2):
    field = np.arange(16, dtype=np.float32).reshape(1, 4, 4) + value
    return {"input": np.concatenate([field] * (1 + steps)), "target": np.stack([field] * steps)}


@pytest.mark.parametrize("count", [1, 512])
def test_the_driver_sends_raw_samples_in_few_calls(count):
    events, normaliser, learners = {}, Halving(), Learners(count)
    validator = Validator(
        ValidationConfig(),
        Learner,
        normaliser=normaliser,
        journal=SimpleNamespace(write=lambda event, **fields: events.update({event: fields})),
        model=SimpleNamespace(inputs=("input",), target="target"),
        fields={"target": ["u"]},
        history=1,
        frames=1,
    )
    box = Box(index=0, offset=(0, 0), extent=(4, 4))
    for i in range(WINDOWS):
        sample = Sample(stream="s", iteration=i, time_s=0.0, box=box, arrays=unrolled(i))
        validator.windows.add([sample])
    for step in range(60):
        validator.start_if_due(InlineExecutor(), learners, step, {})
    assert (learners.listed, normaliser.calls) == (1, 0)
    assert len(learners.calls) == min(count, WINDOWS) + 2  # baselines and rollouts

    for method, request, take in reversed(learners.calls):
        assert isinstance(request, Deferred)
        take(invoke(getattr(Learner(), method), [request]))
    assert events["forgetting/loss"]["terms"] == {"s/0": 3.75, "s/1": 4.25, "s/2": 4.75}
    assert events["validation/baselines"]["value"] == 0
    assert events["validation/rollout"]["model"] == [0, 0]


def test_a_learner_plug_in_gets_parts_of_the_batch_size():
    validator = Validator(ValidationConfig(), Learner, normaliser=None, journal=None, batch_size=3)
    box = Box(index=0, offset=(0, 0), extent=(4, 4))
    sample = Sample(stream="s", iteration=0, time_s=0.0, box=box, arrays=unrolled(0))
    validator.windows.fix([sample] * 7)
    parts = validator.full_request({}).windows().values()
    assert [len(arrays["target"]) for arrays in parts] == [3, 3, 1]


@pytest.mark.parametrize("history", [0, 1])
def test_step_shapes_are_those_of_a_single_step(history):
    arrays = unrolled(0) | {"time": np.zeros((2, 1)), "static": np.zeros(5)}
    assert count_steps(arrays, history) == 1 + history
    expected = {name: array.shape for name, array in single_step(arrays, history).items()}
    assert step_shapes(arrays, history) == expected


def test_a_wrapper_has_the_abilities_that_it_forwards():
    class Wrapper:
        def __getattr__(self, name):
            return getattr(Learner(), name)

    assert supports(Wrapper(), Predicts)
    assert not supports(Wrapper(), Draws)

"""The released names of validation and evaluation, used as their release did."""

from importlib import import_module
from types import SimpleNamespace

import numpy as np

from workflow.config.schema import HeldOutConfig
from workflow.runtime.executor import InlineExecutor
from workflow.types import Box, Sample


class MeanLearner:
    def evaluate_windows(self, windows, state=None):
        losses = {name: {"total": arrays["x"].mean()} for name, arrays in windows.items()}
        samples = {name: len(arrays["x"]) for name, arrays in windows.items()}
        return {"losses": losses, "rows": samples, "busy_s": 0.0}


def test_mean_weights_the_windows_by_their_samples():
    result = {"losses": {"a": {"total": 1.0}, "b": {"total": 5.0}}, "rows": {"a": 3, "b": 1}}
    assert import_module("workflow.exam").mean(told=result) == {"total": 2.0}


def test_an_exam_concludes_with_the_released_keywords():
    journal = SimpleNamespace(write=lambda event, **fields: None)
    exam = import_module("workflow.exam").Exam(
        HeldOutConfig(), MeanLearner, normaliser=None, journal=journal
    )
    box = Box(index=0, offset=(0,), extent=(1,))
    sample = Sample(stream="s", iteration=0, time_s=0.0, box=box, arrays={"x": np.full(2, 3.0)})
    executor = InlineExecutor()
    exam.windows.collect(host=executor, iterations=[[[sample]]])
    assert exam.windows.arrays({}, rows=4)["s/0"]["x"].shape == (1, 2)
    node, _ = executor.start("learner-0", "learner", MeanLearner, {})
    losses = exam.conclude(host=executor, node=node, step=1, moments={}, first={})
    assert losses == {"first": {"total": 3.0}, "last": {"total": 3.0}}


def test_ridge_takes_the_released_keywords():
    baselines = import_module("learners.evaluation.baselines")
    x = np.arange(5.0)[:, None]
    line = baselines.ridge(told=x, wanted=2 * x)
    np.testing.assert_allclose(baselines.applied(line, told=x), 2 * x, atol=0.05)

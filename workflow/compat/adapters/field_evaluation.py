"""The released ways to score a field surrogate, which take a checkpoint's parts."""

from __future__ import annotations

from typing import Any

from learners.evaluation.fields import Arrays, MeanLosses, SamplePredictor, make_surrogate


def make_predictor(
    model: Any, state: Arrays, normaliser: Any, moments: Arrays, *, seed: int, target: str
) -> SamplePredictor:
    """Return a function from the inputs of one sample to its predicted target, in their units."""
    surrogate = make_surrogate(model, state, normaliser, moments, seed=seed)
    return SamplePredictor(surrogate, target, seed)


class LossEvaluation(MeanLosses):
    """`MeanLosses` with the arguments of `make_predictor`."""

    def __init__(
        self, model: Any, state: Arrays, normaliser: Any, moments: Arrays, *, seed: int, target: str
    ) -> None:
        super().__init__(make_surrogate(model, state, normaliser, moments, seed=seed), target)

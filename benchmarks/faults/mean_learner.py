"""A minimal learner that estimates the mean of its training data.

It is used in fault trials and infrastructure tests. It needs only NumPy, so it starts quickly.

    learners:
      use: "benchmarks.faults.mean_learner:Learner"
      model: {use: "benchmarks.faults.mean_learner:Mean", of: particles, columns: 3}
      optimizer: {use: "benchmarks.faults.mean_learner:Step", rate: 0.1}
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from workflow.data.arrays.digests import digest_of
from workflow.data.protocols import LAST_STEP
from workflow.data.types import Array, Batch, Gradient, Update

WEIGHTS = "weights/mean"


@dataclass(frozen=True, kw_only=True)
class Mean:
    """The mean of the columns of an array (rows, points, columns)."""

    of: str
    columns: int

    def needs(self) -> dict[str, tuple[int | None, ...]]:
        return {self.of: (None, self.columns)}

    def build(self) -> Array:
        return np.zeros(self.columns, np.float32)


@dataclass(frozen=True, kw_only=True)
class Step:
    """Plain gradient descent: the loss is a mean over rows, so their number changes nothing."""

    rate: float

    def for_batch_size(self, batch_size: int) -> Step:
        return self

    def build(self) -> Callable[[Array, Array], Array]:
        """From the weights and an update to the new weights."""
        return lambda weights, update: weights - np.float32(self.rate) * update


class Learner:
    """Node of the run graph; see workflow.protocols.Learner. The loss is |w - mean|^2 / 2."""

    def __init__(self, *, name: str, model: Mean, optimizer: Step, **_: Any) -> None:
        self.name, self._of, self._step = name, model.of, optimizer.build()
        self._weights = model.build()
        self._last_step = -1

    def gradient(self, batch: Batch, name: str = "") -> tuple[dict[str, Any], Gradient]:
        began = time.perf_counter()
        away = self._weights - _mean(batch.arrays[self._of])
        offer = Gradient(
            learner=name or self.name,
            step=batch.step,
            part=batch.part,
            values=away,
            sample_keys=batch.sample_keys,
            digest=digest_of({"values": away}),
        )
        told = {"learner": self.name, "step": batch.step, "part": batch.part, "finite": True}
        return {
            **told,
            "rows": len(batch.sample_keys),
            "loss": {"total": _half_square(away)},
            "norm": float(np.linalg.norm(away)),
            "digest": offer.digest,
            "busy_s": time.perf_counter() - began,
        }, offer

    def apply(self, update: Update) -> dict[str, Any]:
        fresh = update.values is not None and update.step > self._last_step
        if update.values is not None and fresh:
            self._weights = self._step(self._weights, update.values)
            self._last_step = update.step
        told = {"learner": self.name, "step": update.step, "applied": fresh}
        return {**told, "digest": self.digest(), "busy_s": 0.0}

    def evaluate_windows(
        self,
        windows: Mapping[str, Mapping[str, Array]],
        state: Mapping[str, Array] | None = None,
    ) -> dict[str, Any]:
        weights = self._weights if state is None else state[WEIGHTS]
        clouds = {name: arrays[self._of] for name, arrays in windows.items()}
        losses = {n: {"total": _half_square(weights - _mean(c))} for n, c in clouds.items()}
        return {"losses": losses, "rows": {n: len(c) for n, c in clouds.items()}, "busy_s": 0.0}

    def state(self) -> dict[str, Array]:
        return {WEIGHTS: self._weights, LAST_STEP: np.array(self._last_step)}

    def load_state(self, state: Mapping[str, Array]) -> str:
        self._weights, self._last_step = state[WEIGHTS], int(state[LAST_STEP])
        return self.digest()

    def digest(self) -> str:
        return digest_of({WEIGHTS: self._weights})


def _mean(rows: Array) -> Array:
    """Of an array (rows, points, columns), by column."""
    mean: Array = rows.mean((0, 1), dtype=np.float64).astype(np.float32)
    return mean


def _half_square(away: Array) -> float:
    return float(np.square(away, dtype=np.float64).sum() / 2)

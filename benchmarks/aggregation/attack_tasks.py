"""Training tasks for `billow bench attack`: handwritten digits and plasma phase space."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from learners.autoencoder import PointCloudVAE
from learners.optimizers import Adam
from learners.protocols import Model, Optimizer
from producers.khi import KelvinHelmholtz
from workflow.types import Array, Batch, Frame, Hosting

EVERY = 6  # of the samples one is held out
POINTS = 128  # particles of a sample


@dataclass(frozen=True, kw_only=True)
class Task:
    """A training: data, model, and which loss term says how good it has become."""

    name: str
    score: str  # of `Model.losses`, on what was held out; less is better
    model: Model
    optimizer: Optimizer
    arrays: Mapping[str, Array]  # (samples, ...)
    rows: int  # of a learner's batch
    steps: int

    @cached_property
    def order(self) -> Array:
        """Samples (n,), shuffled once: the first are held out."""
        return np.random.default_rng(0).permutation(len(next(iter(self.arrays.values()))))

    @property
    def held_out(self) -> Mapping[str, Array]:
        """For the score."""
        return self._of(self.order[: len(self.order) // EVERY])

    def batch(self, step: int, part: int) -> Batch:
        """The same for every rule and attack."""
        seen = self.order[len(self.order) // EVERY :]
        rows = np.random.default_rng([step, part]).choice(seen, self.rows, replace=False)
        return Batch(
            step=step,
            part=part,
            arrays=self._of(rows),
            sample_keys=(),
            from_now=self.rows,
            seed=step,
        )

    def _of(self, rows: Array) -> Mapping[str, Array]:
        return {name: array[rows] for name, array in self.arrays.items()}


@dataclass(frozen=True, kw_only=True)
class Classifier:
    """One hidden layer, from pixels to digits."""

    pixels: int = 64
    hidden: int = 32
    digits: int = 10

    def needs(self) -> Mapping[str, tuple[int | None, ...]]:
        return {"image": (self.pixels,), "digit": (self.digits,)}

    def build(self) -> nn.Module:
        first, last = nn.Linear(self.pixels, self.hidden), nn.Linear(self.hidden, self.digits)
        return nn.Sequential(first, nn.ReLU(), last)

    def losses(
        self, network: nn.Module, arrays: Mapping[str, Tensor], generator: torch.Generator | None
    ) -> dict[str, Tensor]:
        guess, digit = network(arrays["image"]), arrays["digit"]
        wrong = (guess.argmax(dim=1) != digit.argmax(dim=1)).float().mean()
        return {"total": functional.cross_entropy(guess, digit), "wrong": wrong}


def digits() -> Task:
    """1,797 handwritten digits of 8 x 8 pixels, which come with scikit-learn (extra `bench`)."""
    from sklearn.datasets import load_digits

    data = load_digits()
    image, digit = data.data.astype(np.float32) / 16, np.eye(10, dtype=np.float32)[data.target]
    return Task(
        name="digits: error rate",
        score="wrong",
        model=Classifier(),
        optimizer=Adam(lr=5e-3),
        arrays={"image": image, "digit": digit},
        rows=16,
        steps=150,
    )


def plasma() -> Task:
    """Particles' momentum and its change, through the growth of the instability."""
    producer = KelvinHelmholtz(
        grid=(48, 96),
        particles_per_cell=9,
        ranks=4,
        first_step=500,
        last_step=1300,
        period=10,
        momentum_prev=True,
    )
    rng = np.random.default_rng(1)
    clouds = np.stack(
        [
            _cloud(frame, rng)
            for frames in producer.iterations(1, hosting=Hosting.INLINE)
            for frame in frames
        ]
    )
    clouds = (clouds - clouds.mean(axis=(0, 1))) / clouds.std(axis=(0, 1))
    return Task(
        name="plasma: autoencoder loss",
        score="distance",
        model=PointCloudVAE(points=POINTS, features=6),
        optimizer=Adam(lr=3e-3),
        arrays={"particles": clouds.astype(np.float32)},
        rows=4,
        steps=100,
    )


def _cloud(frame: Frame, rng: np.random.Generator) -> Array:
    """Momentum and its change of some electrons, (POINTS, 6); all have the same weighting."""
    now, before = (
        np.stack([frame.arrays[f"e/{record}/{axis}"] for axis in "xyz"], axis=1)
        for record in ("momentum", "momentumPrev1")
    )
    chosen = rng.choice(len(now), POINTS, replace=False)
    return np.concatenate([now[chosen], now[chosen] - before[chosen]], axis=1)

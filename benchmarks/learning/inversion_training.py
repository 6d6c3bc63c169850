"""Training loop of `billow bench inversion`: one replay shard and one learner in one thread.

Samples are added in stream order and retained, with a fixed number of batches after each. Training
then continues from replay. The state is a pure function of the recipe, samples and step, so
interrupted training resumes from its last checkpoint.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from learners.evaluation.predictors import Scaler
from learners.learner import TorchLearner
from learners.optimizers import Adam
from learners.replay import Shard
from transforms.normalise import RunningNormaliser
from workflow.config.examples import EXAMPLES_FOLDER
from workflow.config.loader import read_config
from workflow.data import plugins
from workflow.data.types import Array, Sample, Update
from workflow.state.checkpoint import read_checkpoint, write_checkpoint

EXAMPLE = EXAMPLES_FOLDER / "khi-3d.yaml"


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """All that decides what is learnt, but for the samples."""

    model: Any
    normaliser: RunningNormaliser
    rows: int = 16  # of a batch
    now: int | None = None  # samples in the now-buffer; None: all, which are then drawn equally
    per_sample: float = 1.0  # batches after each new sample
    phases: tuple[tuple[int, float], ...]  # (until step, learning rate), rising
    clip_norm: float = 5.0
    weight_decay: float = 0.0
    seed: int = 1
    save_every: int = 500  # steps

    @property
    def steps(self) -> int:
        return self.phases[-1][0]

    def rate(self, step: int) -> float:
        """The learning rate of a step."""
        return next(rate for until, rate in self.phases if step < until)


def decaying(steps: int, rate: float) -> tuple[tuple[int, float], ...]:
    """Return `Recipe.phases` that start at a learning rate."""
    return (steps * 6 // 10, rate), (steps * 9 // 10, rate / 4), (steps, rate / 20)


def example_recipe(steps: int, **model_fields: Any) -> Recipe:
    """Return the settings of the example khi-3d, with a decaying rate for its weight average."""
    config = read_config(EXAMPLE)
    optimizer = plugins.build(config.learners.optimizer, "optimizer")
    return Recipe(
        model=replace(plugins.build(config.learners.model, "model"), **model_fields),
        normaliser=plugins.build(config.transforms.normaliser or {}, "normaliser"),
        rows=config.replay.batch_size * config.learners.count,
        phases=decaying(steps, optimizer.lr),
        clip_norm=optimizer.clip_norm,
        weight_decay=optimizer.weight_decay,
    )


def train(
    recipe: Recipe,
    samples: Sequence[Sample],
    folder: Path,
    *,
    known: Sequence[Sample] = (),
    start: Mapping[str, Array] | None = None,
    threads: int = 1,
    on_step: Callable[[int, Mapping[str, float]], None] = lambda step, loss: None,
) -> None:
    """Write a checkpoint every `save_every` steps; goes on from the last one in the folder.

    known: samples that are in replay from the start. start: the first state; None: drawn weights.
    """
    now = len(samples) if recipe.now is None else recipe.now
    shard = Shard(
        part=0,
        seed=recipe.seed,
        now=now,
        reservoir=len(known),
        rows=recipe.rows,
        normaliser=recipe.normaliser,
        arrays=tuple(recipe.model.needs()),
    )
    moments: Mapping[str, Array] = {}
    coming = [*known, *samples]
    taken = 0
    saved = checkpoints(folder)
    first = max(saved, default=0)
    state = read_checkpoint(saved[first])[0] if first else start
    learner, rate = None, 0.0
    for step in range(first, recipe.steps):
        wanted = min(len(coming), len(known) + 1 + int(step / recipe.per_sample))
        for sample in coming[taken:wanted]:
            moments = recipe.normaliser.merge(moments, recipe.normaliser.measure(sample))
        shard.insert(coming[taken:wanted])
        taken = wanted
        if learner is None or recipe.rate(step) != rate:
            rate = recipe.rate(step)
            state = state if learner is None else learner.state()
            learner = _learner(recipe, rate, state, threads)
        _, batch = shard.batch(step, moments)
        receipt, offer = learner.gradient(batch)
        learner.apply(_update(step, offer.values))
        on_step(step + 1, receipt["loss"])
        if (step + 1) % recipe.save_every == 0 or step + 1 == recipe.steps:
            write_checkpoint(
                folder,
                step=step + 1,
                state=learner.state(),
                moments=moments,
                facts={"recipe": repr(recipe), "samples": len(coming)},
                keep=10_000,
            )


def _learner(
    recipe: Recipe, rate: float, state: Mapping[str, Array] | None, threads: int
) -> TorchLearner:
    """With this learning rate, and the state that there is."""
    optimizer = Adam(lr=rate, clip_norm=recipe.clip_norm, weight_decay=recipe.weight_decay)
    learner = TorchLearner(
        name="learner", model=recipe.model, optimizer=optimizer, seed=recipe.seed, threads=threads
    )
    if state is not None:
        learner.load_state(state)
    return learner


def _update(step: int, values: Array | None) -> Update:
    """What a reducer with one learner answers."""
    return Update(step=step, values=values, heard=("learner",), missing=(), suspects={}, reason="")


def checkpoints(folder: Path) -> dict[int, Path]:
    """By step."""
    return {int(path.name.removeprefix("step-")): path for path in sorted(folder.glob("step-*"))}


def scale_of(recipe: Recipe, checkpoint: Path) -> tuple[Mapping[str, Array], Scaler]:
    """Weights of a checkpoint, and the scale that they were trained with."""
    state, moments, _ = read_checkpoint(checkpoint)
    return state, Scaler(normaliser=recipe.normaliser, moments=moments)


class Lines:
    """Says where a training is, every few seconds."""

    def __init__(self, name: str, steps: int) -> None:
        self._name, self._steps, self._said = name, steps, time.monotonic()
        self._sums: dict[str, float] = {}
        self._count = 0

    def __call__(self, step: int, loss: Mapping[str, float]) -> None:
        self._count += 1
        for name, value in loss.items():
            self._sums[name] = self._sums.get(name, 0.0) + value
        if time.monotonic() - self._said > 20 or step == self._steps:
            means = ", ".join(f"{n} {s / self._count:.4f}" for n, s in self._sums.items())
            print(f"{self._name}: step {step} of {self._steps}, {means}", flush=True)
            self._said, self._sums, self._count = time.monotonic(), {}, 0

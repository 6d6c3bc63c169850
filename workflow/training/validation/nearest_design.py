"""The baseline of a steady model on a mesh: the result of the most similar training design."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from workflow.data.abilities import ragged
from workflow.data.abilities.context_arrays import without_context
from workflow.data.arrays import stored
from workflow.data.types import Array
from workflow.data.windows.steps import EDGES, POSITIONS
from workflow.scoring.field_scores import vrmse
from workflow.training.validation.scoring import Arrays, Normalisation

NAME = "nearest design"
NODES = 4  # of that design, from which the value at a new node is interpolated

Found = list[tuple[float, Array]]  # for each sample, the distance and the errors


class NearestDesign:
    """Compares designs by the mean and spread of each normalised input channel."""

    def __init__(self, known: Sequence[Arrays], normalisation: Normalisation, target: str) -> None:
        self._known = known
        self._normalisation = normalisation
        self._target = target
        self._inputs = sorted(without_context(known[0]).keys() - {target, EDGES})
        self._features = np.stack([*map(self._describe, known)])

    def _describe(self, sample: Arrays) -> Array:
        parts = []
        for name in self._inputs:
            (values,) = self._normalisation.normalise(name, np.asarray(sample[name])[None])
            rows = np.nan_to_num(values).reshape(len(values), -1)
            parts += [rows.mean(axis=1), rows.std(axis=1)]
        return np.concatenate(parts)

    def guess(self, sample: Arrays) -> tuple[float, Array]:
        """Return the distance of the nearest design, and its target on the sample's nodes."""
        from scipy.spatial import KDTree

        distances = np.square(self._features - self._describe(sample)).sum(axis=1)
        design = stored.fetched(self._known[distances.argmin()])
        values, nodes = design[self._target], design[POSITIONS].T
        if values.shape[1:] == (len(nodes),):
            ranks = [*range(1, 1 + min(NODES, len(nodes)))]
            lengths, near = KDTree(nodes).query(np.asarray(sample[POSITIONS]).T, ranks)
            weights = ~np.isnan(values[:, near]) / (np.square(lengths) + 1e-100)
            sums = np.nansum(values[:, near] * weights, axis=-1)
            values = sums / np.maximum(weights.sum(axis=-1), 1e-300)
        return float(distances.min()), values


@dataclass(frozen=True)
class DesignSearch:
    """Scores that baseline in a replay shard, by the VRMSE or else by the RMSE."""

    samples: Sequence[Arrays]
    normalisation: Normalisation
    target: str
    is_relative: bool

    def __call__(self, state: Arrays) -> Found | None:
        data = {n.removeprefix("data/"): a for n, a in state.items() if n.startswith("data/")}
        known = [one for one in ragged.split(data) if stored.is_intact(one.values())]
        if not known or POSITIONS not in data:
            return None
        nearest, found = NearestDesign(known, self.normalisation, self.target), []
        for sample in self.samples:
            (distance, guess), truth = nearest.guess(sample), np.asarray(sample[self.target])
            found.append((distance, vrmse(guess, truth) if self.is_relative else guess - truth))
        return found

    def score(self, found: Sequence[Found | None]) -> dict[str, float]:
        """Return the baseline's error by its name, from the results of all shards."""
        by_sample = zip(*filter(None, found), strict=True)
        if not (best := [min(some, key=lambda one: one[0])[1].ravel() for some in by_sample]):
            return {}
        errors = np.concatenate(best)
        return {NAME: float(np.nanmean(errors) if self.is_relative else np.mean(errors**2) ** 0.5)}

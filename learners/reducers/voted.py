"""The reducer for runs with voting, which receives one winning gradient per micro-batch."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import combinations_with_replacement
from typing import Any

import numpy as np

from learners.reducers.mixing import kappa_of
from learners.reducers.reducer import Reducer, label_by_sender
from learners.reducers.rules import TrimmedMean
from workflow.data.arrays.digests import digest_of
from workflow.data.protocols import Rule
from workflow.data.types import Array, Gradient, Update


class VotedReducer:
    """Reducer actor that identifies gradients by micro-batch ("part-0") instead of by sender."""

    by_column = True  # see `Reducer`

    def __init__(self, *, rule: Rule, quorum: int) -> None:
        self._rule = rule
        self._reducer = Reducer(rule=rule, quorum=quorum)

    def reduce(
        self,
        step: int,
        gradients: Sequence[Gradient],
        voted: Mapping[str, str],
        unverified: Sequence[str] = (),
    ) -> tuple[Mapping[str, Any], Update]:
        """Aggregate the gradients of all decided micro-batches.

        Args:
            step: Training step.
            gradients: One gradient per decided micro-batch, sorted by name.
            voted: Winning digest of each micro-batch, or "" if undecided.
            unverified: Micro-batches without a majority. A rule that tolerates that many Byzantine
                inputs is used; if none can, they are omitted.

        Returns:
            Metadata and the update, as in `Reducer.reduce`. If a gradient does not match its
            digest, nothing is aggregated and the metadata lists its micro-batch in `forged`.
        """
        if wrong := find_forged(gradients, voted):
            why = f"gradient does not match the voted digest: {', '.join(wrong)}"
            nothing = Update(step=step, values=None, heard=(), missing=(), suspects={}, reason=why)
            return {"step": step, "forged": wrong, "reason": why, "suspects": {}}, nothing
        parts = by_micro_batch(gradients, voted)
        rule = rule_tolerating(self._rule, gradients=len(parts), max_byzantine=len(unverified))
        if rule is None:
            parts = [part for part in parts if part.learner not in unverified]
        metadata, update = self._reducer.reduce(step, parts, sorted(voted), rule=rule)
        return {**metadata, "forged": [], "unverified": sorted(unverified)}, update

    def state(self) -> Mapping[str, Array]:
        """Return the state to checkpoint."""
        return self._reducer.state()

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Restore a checkpointed state."""
        self._reducer.load_state(state)


def find_forged(gradients: Sequence[Gradient], voted: Mapping[str, str]) -> list[str]:
    """Return the micro-batches whose gradient does not match the voted digest."""
    return [
        part.learner
        for part in by_micro_batch(gradients, voted)
        if digest_of({"values": part.values}) != voted[part.learner]
    ]


def by_micro_batch(gradients: Sequence[Gradient], voted: Mapping[str, str]) -> list[Gradient]:
    """Label the gradients with the names of the decided micro-batches."""
    decided = sorted(name for name, digest in voted.items() if digest)
    return label_by_sender(gradients, decided)


def rule_tolerating(rule: Rule, *, gradients: int, max_byzantine: int) -> Rule | None:
    """Return `rule` if it tolerates so many faults, else a trimmed mean that does, else None."""
    if not max_byzantine or math.isfinite(kappa_of(rule, gradients, max_byzantine)):
        return rule
    return TrimmedMean(trim=max_byzantine) if gradients > 2 * max_byzantine else None


def distances(gradients: Sequence[Gradient]) -> Array:
    """Return the pairwise distances (k, k), relative to the larger norm of each pair.

    The distance is inf if either gradient is non-finite or their sizes differ.
    """
    values = [gradient.values.astype(np.float64) for gradient in gradients]
    lengths = [float(np.linalg.norm(v)) for v in values]
    far = np.full((len(values), len(values)), np.inf)
    for i, j in combinations_with_replacement(np.flatnonzero(np.isfinite(lengths)), 2):
        if values[i].shape == values[j].shape:
            longest = max(lengths[i], lengths[j])
            apart = np.linalg.norm(values[i] - values[j])
            far[i, j] = far[j, i] = apart / longest if longest else 0.0
    return far

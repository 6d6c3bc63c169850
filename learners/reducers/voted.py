"""The reducer of a run with votes: it gets one gradient for each part, chosen by their digests."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import combinations_with_replacement
from typing import Any

import numpy as np

from learners.reducers.mixing import kappa_of
from learners.reducers.reducer import Reducer, label_by_sender
from learners.reducers.rules import TrimmedMean
from workflow.digests import digest_of
from workflow.protocols import Rule
from workflow.types import Array, Gradient, Update


class VotedReducer:
    """Node of the run graph. Its offers are parts of the batch ("part-0"), whoever sent them."""

    def __init__(self, *, rule: Rule, quorum: int) -> None:
        self._rule = rule
        self._reducer = Reducer(rule=rule, quorum=quorum)

    def reduce(
        self,
        step: int,
        offers: Sequence[Gradient],
        voted: Mapping[str, str],
        unverified: Sequence[str] = (),
    ) -> tuple[Mapping[str, Any], Update]:
        """(receipt, update) as of `Reducer`, from the offers of all parts that were decided.

        `voted` has the digest of each part, "" for one without; offers are in the order of names.
        Where an offer is not what its voters want, nothing is reduced: the receipt names the part
        in `find_forged`. Those that no majority made may be lies: a rule is taken that bears so
        many, or, where there is none, they are left out.
        """
        if wrong := find_forged(offers, voted):
            why = f"not what was voted for: {', '.join(wrong)}"
            nothing = Update(step=step, values=None, heard=(), missing=(), suspects={}, reason=why)
            return {"step": step, "forged": wrong, "reason": why, "suspects": {}}, nothing
        parts = by_micro_batch(offers, voted)
        rule = rule_tolerating(self._rule, offers=len(parts), liars=len(unverified))
        if rule is None:
            parts = [part for part in parts if part.learner not in unverified]
        receipt, update = self._reducer.reduce(step, parts, sorted(voted), rule=rule)
        return {**receipt, "forged": [], "unverified": sorted(unverified)}, update

    def distances(self, offers: Sequence[Gradient]) -> Array:
        """See `distances`."""
        return distances(offers)

    def state(self) -> Mapping[str, Array]:
        """What it remembers, for a checkpoint."""
        return self._reducer.state()

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Go on from a state."""
        self._reducer.load_state(state)


def find_forged(offers: Sequence[Gradient], voted: Mapping[str, str]) -> list[str]:
    """Parts whose offer is not what their voters want."""
    return [
        part.learner
        for part in by_micro_batch(offers, voted)
        if digest_of({"values": part.values}) != voted[part.learner]
    ]


def by_micro_batch(offers: Sequence[Gradient], voted: Mapping[str, str]) -> list[Gradient]:
    """The offers, one for each part that was decided, by the names of parts."""
    decided = sorted(name for name, digest in voted.items() if digest)
    return label_by_sender(offers, decided)


def rule_tolerating(rule: Rule, *, offers: int, liars: int) -> Rule | None:
    """The rule itself if it stands so many lies, else one that does; None if none can."""
    if not liars or math.isfinite(kappa_of(rule, offers, liars)):
        return rule
    return TrimmedMean(trim=liars) if offers > 2 * liars else None


def distances(offers: Sequence[Gradient]) -> Array:
    """How far offers lie from each other (k, k), as shares of the longer one's length.

    One that is not finite, or has another number of values, is infinitely far from all.
    """
    values = [offer.values.astype(np.float64) for offer in offers]
    lengths = [float(np.linalg.norm(v)) for v in values]
    far = np.full((len(values), len(values)), np.inf)
    for i, j in combinations_with_replacement(np.flatnonzero(np.isfinite(lengths)), 2):
        if values[i].shape == values[j].shape:
            longest = max(lengths[i], lengths[j])
            apart = np.linalg.norm(values[i] - values[j])
            far[i, j] = far[j, i] = apart / longest if longest else 0.0
    return far

"""The reducer actor, which aggregates gradients into one update.

Missing, late and invalid gradients are reported in the result instead of raising exceptions.
"""

from __future__ import annotations

import statistics
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from learners.reducers.angles import agreement, cosines, gram_matrix, lengths
from learners.reducers.bounds import guarantee
from learners.reducers.means import mean_and_gram
from learners.reducers.pairwise import distances_from_gram
from learners.reducers.rules import Mean, Median, TrimmedMean, protect_statistics
from learners.reducers.suspicion import Suspicion, find_suspects
from learners.reducers.tolerance import rule_for_remaining
from workflow.data.protocols import Rule
from workflow.data.types import Array, Gradient, Update
from workflow.errors import CheckpointError, ConfigError

AGREEMENT = "agreement/"
# For these rules, non-finite input is detected from the Gram matrix, which saves a pass.
DETECTED_IN_GRAM = (Mean, Median, TrimmedMean)


class Reducer:
    """Actor that applies an aggregation rule to the usable gradients of each step.

    Args:
        rule: Aggregation rule.
        quorum: Minimum number of usable gradients for an update.
        suspicion: Thresholds for flagging learners that oppose the others.
    """

    by_column = True  # with a coordinate-wise rule, `reduce` also works on chunks of the gradients

    def __init__(self, *, rule: Rule, quorum: int, suspicion: Suspicion | None = None) -> None:
        if quorum < 1:
            raise ConfigError(f"reducer.quorum must be at least 1, got {quorum}.")
        self._rule = rule
        self._quorum = quorum
        self._suspicion = suspicion or Suspicion()
        self._size: int | None = None  # gradient length, known after the first update
        self._stacked: Array = np.empty((0, 0), np.float32)
        self._agreement: dict[str, dict[int, float]] = {}  # learner -> step -> cosine to the others

    def reduce(
        self,
        step: int,
        gradients: Sequence[Gradient | None],
        expected: Sequence[str],
        by: Sequence[str] = (),
        *,
        rule: Rule | None = None,
    ) -> tuple[Mapping[str, Any], Update]:
        """Aggregate the gradients of one step, independently of their arrival order.

        Unusable gradients are rejected and their learners listed in `suspects`. The rule's
        tolerance is lowered only if too few remain. Learners that persistently oppose the others
        are also listed, but their gradients are used: excluding them is up to the driver.

        Args:
            step: Training step.
            gradients: Gradients, with None for any that did not arrive.
            expected: Learners that were assigned a micro-batch.
            by: Sender of each gradient, if known.
            rule: Overrides the rule for this step.

        Returns:
            Metadata and the update. If the quorum is not met or the rule fails, the update has a
            reason and no values. The metadata has step, heard, missing, used, suspects, reason,
            busy_s and the fields of `gradient_stats`.
        """
        begin = time.perf_counter()
        rule = rule or self._rule
        if by:
            received = label_by_sender(gradients, by)
        else:
            received = [gradient for gradient in gradients if gradient is not None]
        received.sort(key=lambda gradient: (gradient.part, gradient.learner))

        # Where possible, search for non-finite values only if a first attempt shows any.
        for check_finite in (False, True) if isinstance(rule, DETECTED_IN_GRAM) else (True,):
            usable, suspects = filter_gradients(
                received, step=step, expected=expected, size=self._size, check_finite=check_finite
            )
            rejected = count_unusable(received, usable, step=step, expected=expected)
            applied = rule_for_remaining(rule, remaining=len(usable), gone=rejected)
            values, gram, reason = self._update(applied, usable)
            if np.isfinite(np.diag(gram)).all():
                break

        names = [gradient.learner for gradient in usable]
        measured = gradient_stats(names, gram, applied, has_update=values is not None)
        if values is not None:
            self._size = len(values)
            self._remember(step, measured["agreement"])
        opposed = {name: why for name, why in self.opponents().items() if name in expected}
        suspects = opposed | suspects
        senders = tuple(dict.fromkeys(gradient.learner for gradient in received))
        update = Update(
            step=step,
            values=values,
            heard=senders,
            missing=tuple(name for name in expected if name not in senders),
            suspects=suspects,
            reason=reason,
        )
        metadata = {
            "step": step,
            "heard": list(senders),
            "missing": list(update.missing),
            "used": names if values is not None else [],
            "suspects": dict(suspects),
            "reason": reason,
            **measured,
            "busy_s": time.perf_counter() - begin,
        }
        return metadata, update

    def observe(
        self,
        step: int,
        names: Sequence[str],
        gram: Array,
        rejected: int = 0,
        rule: Rule | None = None,
    ) -> dict[str, Any]:
        """Return the `suspects` and `gradient_stats` of a step that was aggregated elsewhere.

        `names` are the gradients that were used, and `rejected` is the number of the others.
        """
        applied = rule_for_remaining(rule or self._rule, remaining=len(names), gone=rejected)
        measured = gradient_stats(names, gram, applied, has_update=True)
        judged = measured["cosines" if self._suspicion.to_update else "agreement"]
        return {"suspects": self.record_agreement(step, judged), **measured}

    def record_agreement(self, step: int, agreement: Mapping[str, float]) -> dict[str, str]:
        """Record the `agreement` of a step's gradients, and return the suspects among them."""
        self._remember(step, agreement)
        return {name: why for name, why in self.opponents().items() if name in agreement}

    def _update(self, rule: Rule, usable: Sequence[Gradient]) -> tuple[Array | None, Array, str]:
        """Return (update or None, Gram matrix of the gradients and any update, reason)."""
        arrays = [gradient.values for gradient in usable]
        if len(arrays) < self._quorum:
            why = f"quorum: {len(arrays)} usable of {self._quorum} required"
            return None, gram_matrix(arrays), why
        if isinstance(rule, Mean):
            return *mean_and_gram(arrays), ""
        rows = self._rows(arrays)
        values, reason = self._apply(rule, rows[:-1])
        if values is None:
            return None, gram_matrix(rows[:-1]), reason
        buffers = statistics.median_low(gradient.buffers for gradient in usable)
        protect_statistics(rule, rows[:-1], values, buffers=buffers or None)
        rows[-1] = values
        return values, gram_matrix(rows), ""

    def _rows(self, arrays: list[Array]) -> Array:
        """Copy the gradients into a reused (k + 1, d) buffer; the last row is for the update."""
        shape = (len(arrays) + 1, len(arrays[0]))
        if self._stacked.shape != shape:
            self._stacked = np.empty(shape, np.float32)
        for row, array in zip(self._stacked, arrays, strict=False):
            row[:] = array
        return self._stacked

    def _apply(self, rule: Rule, arrays: Array) -> tuple[Array | None, str]:
        """Return (the rule's result, ""), or (None, failure reason)."""
        try:
            values = np.asarray(rule(arrays), np.float32)
        except ValueError as e:  # too few gradients; plug-ins may raise a plain ValueError
            return None, f"rule: {e}"
        if values.shape != arrays[0].shape:
            return None, f"rule: {rule} returned shape {values.shape}"
        if np.may_share_memory(values, self._stacked) or not values.flags.writeable:
            values = values.copy()
        wrong = _non_finite(values)
        if wrong:
            return None, f"rule: {rule} returned {wrong}"
        return values, ""

    def opponents(self) -> dict[str, str]:
        """Return the learners that opposed the others in most recent steps; see `Suspicion`."""
        history = {name: [c[s] for s in sorted(c)] for name, c in self._agreement.items()}
        return find_suspects(history, self._suspicion)

    def _remember(self, step: int, agreed: Mapping[str, float]) -> None:
        for learner, cosine in agreed.items():
            history = self._agreement.setdefault(learner, {})
            history[step] = cosine  # a step that is reduced again counts once
            for old in sorted(history)[: -self._suspicion.steps]:
                del history[old]

    def state(self) -> Mapping[str, Array]:
        """Return each learner's agreement history as (n, 2) float64 rows of (step, cosine)."""
        return {
            AGREEMENT + name: np.array(sorted(history.items()), dtype=np.float64)
            for name, history in self._agreement.items()
        }

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Restore the agreement history; raise CheckpointError if the state is invalid."""
        loaded = {}
        for name, table in state.items():
            if not name.startswith(AGREEMENT) or table.ndim != 2 or table.shape[1] != 2:
                raise CheckpointError(
                    f"Invalid reducer state: '{name}' has shape {table.shape}; entries must be "
                    f"'{AGREEMENT}<learner>' of shape (n, 2). Use a checkpoint written by this "
                    "version."
                )
            loaded[name.removeprefix(AGREEMENT)] = {int(step): float(c) for step, c in table}
        self._agreement = loaded


def filter_gradients(
    gradients: Sequence[Gradient],
    *,
    step: int,
    expected: Sequence[str],
    size: int | None,
    check_finite: bool = True,
) -> tuple[list[Gradient], dict[str, str]]:
    """Return the usable gradients in order, and the rejection reasons by learner.

    Args:
        gradients: Received gradients.
        step: Current training step.
        expected: Learners that were assigned a micro-batch.
        size: Required gradient length; None uses the most common one.
        check_finite: Whether to check for non-finite values.
    """
    if size is None:
        size = _most_common([g.values.size for g in gradients if g.learner in expected])
    usable: dict[str, Gradient] = {}
    suspects: dict[str, str] = {}
    invalid: set[str] = set()
    for gradient in gradients:
        problem = _problem(gradient, step=step, expected=expected, size=size)
        if check_finite and not problem:
            problem = _non_finite(gradient.values)
        if problem:
            suspects[gradient.learner] = problem
            if gradient.step == step:  # a stale gradient does not invalidate a current one
                invalid.add(gradient.learner)
        elif gradient.learner in usable:
            first = usable[gradient.learner]
            same = np.array_equal(first.values, gradient.values, equal_nan=True)
            if first.part != gradient.part or not same:
                suspects[gradient.learner] = "sent two different gradients"
                invalid.add(gradient.learner)
        else:
            usable[gradient.learner] = gradient
    return [gradient for name, gradient in usable.items() if name not in invalid], suspects


def label_by_sender(gradients: Sequence[Gradient | None], by: Sequence[str]) -> list[Gradient]:
    """Label gradients with their actual senders, since a worker could claim another's name."""
    named = zip(gradients, by, strict=True)
    return [replace(gradient, learner=name) for gradient, name in named if gradient is not None]


def count_unusable(
    received: Sequence[Gradient], usable: Sequence[Gradient], *, step: int, expected: Sequence[str]
) -> int:
    """Count the expected learners, Byzantine or faulty, whose current gradient was rejected."""
    current = {gradient.learner for gradient in received if gradient.step == step} & {*expected}
    return len(current - {gradient.learner for gradient in usable})


def _problem(gradient: Gradient, *, step: int, expected: Sequence[str], size: int | None) -> str:
    """Return the reason why a gradient is unusable, or ""."""
    values = gradient.values
    if gradient.learner not in expected:
        return "was not assigned a micro-batch in this step"
    if gradient.step != step:
        return f"wrong step: expected {step}, got {gradient.step}"
    if size is None:
        return f"wrong shape: gradient sizes disagree, got {values.shape}"
    if values.shape != (size,) or values.dtype != np.float32:
        return f"wrong shape: expected float32 ({size},), got {values.dtype} {values.shape}"
    return ""


def all_finite(values: Array) -> bool:
    """Return whether all values are finite, using the sum of squares as a fast path."""
    with np.errstate(over="ignore", invalid="ignore"):
        return bool(np.isfinite(np.dot(values, values)) or np.isfinite(values).all())


def _non_finite(values: Array) -> str:
    """Describe the count and first index of non-finite values, or return ""."""
    if all_finite(values):
        return ""
    wrong = np.flatnonzero(~np.isfinite(values))
    return f"non-finite: {len(wrong):,} of {values.size:,} values, first at {wrong[0]:,}"


def _most_common(sizes: Sequence[int]) -> int | None:
    """Return the most common size, or None if there is no unique one."""
    counts = Counter(sizes).most_common(2)
    if not counts or (len(counts) == 2 and counts[0][1] == counts[1][1]):
        return None
    return counts[0][0]


def gradient_stats(
    names: Sequence[str], gram: Array, rule: Rule, *, has_update: bool = True
) -> dict[str, Any]:
    """Compute the gradient statistics of one step.

    Args:
        names: Learner of each gradient.
        gram: Gram matrix of the gradients, followed by the update if `has_update`.
        rule: The rule that was applied.
        has_update: Whether an update was produced.

    Returns:
        Per-learner `norms`, `cosines` to the update and `agreement` with the others, and the
        update's `norm` and `guarantee` (learners/reducers/bounds.py). Without an update, `norm` is
        0 and only `norms` is filled.
    """
    norms = dict(zip(names, lengths(gram).tolist(), strict=not has_update))
    if not has_update:
        return {"norms": norms, "cosines": {}, "agreement": {}, "norm": 0.0, "guarantee": {}}
    return {
        "norms": norms,
        "cosines": dict(zip(names, cosines(gram)[-1, :-1].tolist(), strict=True)),
        "agreement": dict(zip(names, agreement(gram[:-1, :-1]).tolist(), strict=True)),
        "norm": float(lengths(gram)[-1]),
        "guarantee": guarantee(rule, distances_from_gram(gram[:-1, :-1])),
    }

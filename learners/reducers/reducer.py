"""The reducer: offers in, one update out. What is lost, late or wrong is data in the answer."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from learners.reducers.angles import agreement, cosines, gram_matrix, lengths
from learners.reducers.bounds import guarantee
from learners.reducers.means import mean_with_products
from learners.reducers.mixing import reduce_tolerance
from learners.reducers.pairwise import distances_from_gram
from learners.reducers.rules import Mean, Median, TrimmedMean
from learners.reducers.suspicion import Suspicion, find_suspects
from workflow.errors import CheckpointError, ConfigError
from workflow.protocols import Rule
from workflow.types import Array, Gradient, Update

AGREEMENT = "agreement/"
UNLOOKED = (Mean, Median, TrimmedMean)  # the products tell what is not finite: a look less


class Reducer:
    """Node of the run graph: one rule over the usable offers of a training step."""

    def __init__(self, *, rule: Rule, quorum: int, suspicion: Suspicion | None = None) -> None:
        if quorum < 1:
            raise ConfigError(f"reducer.quorum: wanted 1 offer or more, got {quorum}.")
        self._rule = rule
        self._quorum = quorum
        self._suspicion = suspicion or Suspicion()
        self._size: int | None = None  # d, once an update was made
        self._room: Array = np.empty((0, 0), np.float32)
        self._agreement: dict[str, dict[int, float]] = {}  # learner -> step -> cosine to the others

    def reduce(
        self,
        step: int,
        offers: Sequence[Gradient | None],
        expected: Sequence[str],
        by: Sequence[str] = (),
        *,
        rule: Rule | None = None,
    ) -> tuple[Mapping[str, Any], Update]:
        """(receipt, update) of one training step, whatever the order in which offers came.

        `expected` are the learners that were dealt a part; None stands for an offer that did not
        come; `by` says who sent each, where that is known; `rule` is for this step alone.

        An offer that cannot be used is set aside and its learner named in `suspects`; with fewer
        usable offers than the quorum the update has no values and says why. A rule that bears some
        liars needs to bear as many fewer as were set aside. The receipt has step, heard, missing,
        used, suspects, reason, by learner the norm of its offer, its cosine to the update and to
        the others (`agreement`), the norm of the update, the rule's `guarantee`
        (learners/reducers/bounds.py), and busy_s. A learner that opposed the others for long is
        named in `suspects` too, but its offers are used: to leave it out is the driver's decision.
        """
        begin = time.perf_counter()
        rule = rule or self._rule
        there = (
            label_by_sender(offers, by) if by else [offer for offer in offers if offer is not None]
        )
        came = sorted(there, key=lambda o: (o.part, o.learner))
        told: dict[str, Any] = {"step": step, "expected": expected, "size": self._size}
        for look in (False, True) if isinstance(rule, UNLOOKED) else (True,):
            usable, suspects = filter_gradients(came, **told, look=look)
            fitting = reduce_tolerance(
                rule, count_unusable(came, usable, step=step, expected=expected)
            )
            values, gram, reason = self._update(fitting, [o.values for o in usable])
            if np.isfinite(np.diag(gram)).all():
                break
        measured = gradient_stats(
            [o.learner for o in usable], gram, fitting, made=values is not None
        )
        if values is not None:
            self._size = len(values)
            self._remember(step, measured["agreement"])
        opposed = {k: v for k, v in self.opponents().items() if k in expected}
        suspects = opposed | suspects
        heard = tuple(dict.fromkeys(o.learner for o in came))
        update = Update(
            step=step,
            values=values,
            heard=heard,
            missing=tuple(name for name in expected if name not in heard),
            suspects=suspects,
            reason=reason,
        )
        receipt = {
            "step": step,
            "heard": list(heard),
            "missing": list(update.missing),
            "used": [o.learner for o in usable] if values is not None else [],
            "suspects": dict(suspects),
            "reason": reason,
            **measured,
            "busy_s": time.perf_counter() - begin,
        }
        return receipt, update

    def _update(self, rule: Rule, offers: list[Array]) -> tuple[Array | None, Array, str]:
        """The update, and the scalar products of all offers and it; or None, those, and why."""
        if len(offers) < self._quorum:
            why = f"quorum: {len(offers)} usable of {self._quorum} wanted"
            return None, gram_matrix(offers), why
        if isinstance(rule, Mean):
            return *mean_with_products(offers), ""
        rows = self._rows(offers)
        values, reason = self._apply(rule, rows[:-1])
        if values is None:
            return None, gram_matrix(rows[:-1]), reason
        rows[-1] = values
        return values, gram_matrix(rows), ""

    def _rows(self, offers: list[Array]) -> Array:
        """The offers, and a row more for the update: (k + 1, d), in the same memory every step."""
        shape = (len(offers) + 1, len(offers[0]))
        if self._room.shape != shape:
            self._room = np.empty(shape, np.float32)
        for row, offer in zip(self._room, offers, strict=False):
            row[:] = offer
        return self._room

    def _apply(self, rule: Rule, offers: Array) -> tuple[Array | None, str]:
        """The rule's values, or None and why there are none."""
        try:
            values = np.asarray(rule(offers), np.float32)
        except ValueError as e:  # too few offers for it, as a plug-in may say it, too
            return None, f"rule: {e}"
        if values.shape != offers[0].shape:
            return None, f"rule: {rule} made shape {values.shape}"
        if np.may_share_memory(values, self._room):
            values = values.copy()
        if wrong := _non_finite(values):
            return None, f"rule: {rule} made {wrong}"
        return values, ""

    def opponents(self) -> dict[str, str]:
        """Learners that opposed the others in most of the last steps; see `suspicion`."""
        history = {name: [c[s] for s in sorted(c)] for name, c in self._agreement.items()}
        return find_suspects(history, self._suspicion)

    def _remember(self, step: int, agreed: Mapping[str, float]) -> None:
        for learner, cosine in agreed.items():
            history = self._agreement.setdefault(learner, {})
            history[step] = cosine  # a step that is reduced again counts once
            for old in sorted(history)[: -self._suspicion.steps]:
                del history[old]

    def state(self) -> Mapping[str, Array]:
        """What it remembers of each learner: (n, 2) float64 of step and cosine."""
        return {
            AGREEMENT + name: np.array(sorted(history.items()), dtype=np.float64)
            for name, history in self._agreement.items()
        }

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Go on from a state; CheckpointError when it is none of ours."""
        loaded = {}
        for name, table in state.items():
            if not name.startswith(AGREEMENT) or table.ndim != 2 or table.shape[1] != 2:
                raise CheckpointError(
                    f"reducer state: '{name}': wanted '{AGREEMENT}<learner>' (n, 2), got "
                    f"{table.shape}. Use a checkpoint of this version."
                )
            loaded[name.removeprefix(AGREEMENT)] = {int(step): float(c) for step, c in table}
        self._agreement = loaded


def filter_gradients(
    offers: Sequence[Gradient],
    *,
    step: int,
    expected: Sequence[str],
    size: int | None,
    look: bool = True,
) -> tuple[list[Gradient], dict[str, str]]:
    """The usable offers, in the given order, and by learner why each other one is not.

    `size` is the number of values wanted; None: the number that most offers have. Without a `look`
    at the values they may be anything.
    """
    if size is None:
        size = _most_common([o.values.size for o in offers if o.learner in expected])
    usable: dict[str, Gradient] = {}
    suspects: dict[str, str] = {}
    barred: set[str] = set()
    for offer in offers:
        problem = _problem(offer, step=step, expected=expected, size=size)
        if problem := problem or (_non_finite(offer.values) if look else ""):
            suspects[offer.learner] = problem
            if offer.step == step:  # who is only late may still have made this step's offer
                barred.add(offer.learner)
        elif offer.learner in usable:
            first = usable[offer.learner]
            same = np.array_equal(first.values, offer.values, equal_nan=True)
            if first.part != offer.part or not same:
                suspects[offer.learner] = "made two different offers"
                barred.add(offer.learner)
        else:
            usable[offer.learner] = offer
    return [o for name, o in usable.items() if name not in barred], suspects


def label_by_sender(offers: Sequence[Gradient | None], by: Sequence[str]) -> list[Gradient]:
    """The offers by the names of who sent them: one that lies could use somebody else's."""
    named = zip(offers, by, strict=True)
    return [replace(offer, learner=name) for offer, name in named if offer is not None]


def count_unusable(
    came: Sequence[Gradient], usable: Sequence[Gradient], *, step: int, expected: Sequence[str]
) -> int:
    """How many learners made something for this step that cannot be used: liars, or broken."""
    made = {offer.learner for offer in came if offer.step == step} & {*expected}
    return len(made - {offer.learner for offer in usable})


def _problem(offer: Gradient, *, step: int, expected: Sequence[str], size: int | None) -> str:
    """Why an offer cannot be used, or nothing."""
    values = offer.values
    if offer.learner not in expected:
        return "was not dealt a part of this step"
    if offer.step != step:
        return f"wrong step: wanted {step}, got {offer.step}"
    if size is None:
        return f"wrong shape: offers disagree on it, got {values.shape}"
    if values.shape != (size,) or values.dtype != np.float32:
        return f"wrong shape: wanted float32 ({size},), got {values.dtype} {values.shape}"
    return ""


def all_finite(values: Array) -> bool:
    """Whether there is no NaN or Inf: such a one, squared, is in the sum of squares."""
    with np.errstate(over="ignore", invalid="ignore"):
        return bool(np.isfinite(np.dot(values, values)) or np.isfinite(values).all())


def _non_finite(values: Array) -> str:
    """How many values are not finite, and where; nothing if all are."""
    if all_finite(values):
        return ""
    wrong = np.flatnonzero(~np.isfinite(values))
    return f"non-finite: {len(wrong):,} of {values.size:,} values, first at {wrong[0]:,}"


def _most_common(sizes: Sequence[int]) -> int | None:
    """The size that most have; None when two sizes are equally common."""
    counts = Counter(sizes).most_common(2)
    if not counts or (len(counts) == 2 and counts[0][1] == counts[1][1]):
        return None
    return counts[0][0]


def gradient_stats(names: Sequence[str], gram: Array, rule: Rule, *, made: bool) -> dict[str, Any]:
    """By learner: norms of the offers, cosines to the update, agreement with the others' offers.

    And the norm of the update, and what the rule guarantees of it. `gram`: scalar products of the
    offers, and, if one was `made`, of the update behind them. Without an update: no cosines, no
    agreement, no guarantee, norm 0.
    """
    norms = dict(zip(names, lengths(gram).tolist(), strict=not made))
    if not made:
        return {"norms": norms, "cosines": {}, "agreement": {}, "norm": 0.0, "guarantee": {}}
    return {
        "norms": norms,
        "cosines": dict(zip(names, cosines(gram)[-1, :-1].tolist(), strict=True)),
        "agreement": dict(zip(names, agreement(gram[:-1, :-1]).tolist(), strict=True)),
        "norm": float(lengths(gram)[-1]),
        "guarantee": guarantee(rule, distances_from_gram(gram[:-1, :-1])),
    }

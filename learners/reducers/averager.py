"""One of several reducers: it adds up its share of the offers, and pieces of what others have.

Who adds what is for the driver to say (workflow/aggregation/sharded.py). Sums are taken and travel
in float64: as long as the offers for a value are within a factor of a million of each other they
are exact, so that the update does not depend on who added first, nor on how many reducers there
were.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any, cast

import numpy as np

from learners.reducers import compression, median
from learners.reducers.bounds import guarantee
from learners.reducers.compression import SparseChunk, split_chunks, to_dense
from learners.reducers.mixing import reduce_tolerance
from learners.reducers.pairwise import centred_gram, distances_from_gram, squared_distances
from learners.reducers.reducer import count_unusable, filter_gradients, label_by_sender
from learners.reducers.rules import weighted_sum
from learners.reducers.voted import distances, find_forged
from workflow.protocols import Compression, Rule, Weighing
from workflow.types import Array, Gradient, Update


class Averager:
    """Node of the run graph. It remembers nothing from one call to the next.

    The mean is made of sums of sums. With another `rule`, one that looks at each value by itself,
    pieces of all offers come together in one reducer each.

    With a compression its sums have few values that are not zero; what was left out goes back to
    the caller as the last value, to be given again in the next step.
    """

    def __init__(self, *, rule: Rule | None = None, compression: Compression | None = None) -> None:
        self._rule, self._compression = rule, compression

    def collect(
        self,
        step: int,
        offers: Sequence[Gradient],
        by: Sequence[str],
        expected: Sequence[str] | Mapping[str, str],
        size: int | None,
        pieces: int,
        memory: Mapping[str, Array] | None = None,
    ) -> tuple[Any, ...]:
        """(receipt, *pieces of the sum) of the usable offers of a share; and the new memory.

        With a rule pieces of the offers (offers, values) in place of the sum.

        `by` says whose they are. `expected` are its learners; with votes its parts, and the digest
        of each. The receipt has
        heard, used, suspects, norms (by learner), forged, `out`: how many were set aside, the
        `sizes` of all offers, and busy_s.
        """
        begin = time.perf_counter()
        wrong = find_forged(offers, expected) if isinstance(expected, Mapping) else []
        offers = label_by_sender(offers, by)
        came = sorted(offers, key=lambda o: (o.part, o.learner))
        usable, suspects = filter_gradients(came, step=step, expected=[*expected], size=size)
        norms = {o.learner: float(np.linalg.norm(o.values.astype(np.float64))) for o in usable}
        values = usable[0].values.size if usable else 0
        receipt = {
            "heard": list(dict.fromkeys(o.learner for o in came)),
            "used": [o.learner for o in usable],
            "suspects": suspects,
            "norms": norms,
            "forged": wrong,
            "out": count_unusable(came, usable, step=step, expected=[*expected]),
            "sizes": [o.values.size for o in came],
            "busy_s": time.perf_counter() - begin,
        }
        if self._rule is not None:
            rows = np.stack([o.values for o in usable]) if usable else np.empty((0, 0))
            return receipt, *np.array_split(rows, pieces, axis=1)
        total = np.zeros(values)
        for offer in usable:
            total += offer.values
        if self._compression is None:
            return receipt, *np.array_split(total, pieces)
        memory = memory or {}
        if usable:
            total = (total + memory.get("left", 0)).astype(np.float32)
            places, memory = self._compression.compress(total, memory, step=step)
            receipt["density"] = len(places) / len(total)
            sent = total[places].astype(np.float64)
            return receipt, *split_chunks(places, sent, size=len(total), pieces=pieces), memory
        return receipt, *[None] * pieces, memory

    def add(self, values: Sequence[Any]) -> tuple[Mapping[str, Any], Any]:
        """The sum of equal pieces, in the given order."""
        begin = time.perf_counter()
        if isinstance(values[0], SparseChunk):
            return {"busy_s": time.perf_counter() - begin}, compression.sum_chunks(values)
        total = np.array(values[0])
        for value in values[1:]:
            total += value
        return {"busy_s": time.perf_counter() - begin}, total

    def probe(self, size: int) -> tuple[None, Array]:
        """So many bytes, to see how long they take to another reducer."""
        return None, np.zeros(size, dtype=np.uint8)

    def took(self, probe: Array) -> None:
        """They have come, or this would not have been called."""

    def distances(self, offers: Sequence[Gradient]) -> Array:
        """See learners/reducers/voted.py."""
        return distances(offers)

    def judge(
        self, offers: Sequence[Array], out: int
    ) -> tuple[Mapping[str, Any], Array | str, Array]:
        """The rule's values for a piece of the offers of all shares, or why there are none.

        `out` offers were set aside. And the squared distances (k, k) between those in this piece.
        """
        begin = time.perf_counter()
        assert self._rule is not None
        made: Array | str
        piece = np.concatenate(offers)
        try:
            made = reduce_tolerance(self._rule, out)(piece)
        except ValueError as e:  # too few offers for it, as a plug-in may say it, too
            made = f"rule: {e}"
        apart = squared_distances(piece)
        return {"busy_s": time.perf_counter() - begin}, made, apart

    def compare(self, offers: Sequence[Array]) -> tuple[Mapping[str, Any], Array, Array]:
        """Scalar products (k, k) of a piece of all offers, as seen from their median.

        And the squared distances between them.
        """
        begin = time.perf_counter()
        piece = np.concatenate(offers)
        gram = centred_gram(piece, median(piece))
        return {"busy_s": time.perf_counter() - begin}, gram, distances_from_gram(gram)

    def weigh(
        self, offers: Sequence[Array], products: Sequence[Array], out: int
    ) -> tuple[Mapping[str, Any], Array | str]:
        """The same piece of the update: a sum whose weights follow from the products of all pieces.

        Or why there is none.
        """
        begin = time.perf_counter()
        made: Array | str
        try:
            rule = cast(Weighing, reduce_tolerance(cast(Rule, self._rule), out))
            weights = rule.weights(np.sum(products, axis=0))
            made = weighted_sum(np.concatenate(offers), weights)
        except ValueError as e:
            made = f"rule: {e}"
        return {"busy_s": time.perf_counter() - begin}, made

    def conclude(
        self,
        step: int,
        about: Mapping[str, Any],
        pieces: Sequence[Any],
        apart: Sequence[Array] = (),
    ) -> tuple[Mapping[str, Any], Update]:
        """(receipt, update): of all pieces of the sum, or of what the rule made.

        `about` has heard, missing, suspects, who was `used` and how many are `out`; `apart`: of
        each piece the squared distances of the offers. The receipt has norm, used, reason, and what
        a rule guarantees.
        """
        begin = time.perf_counter()
        reason = next((piece for piece in pieces if isinstance(piece, str)), "")
        whole = [to_dense(piece) if isinstance(piece, SparseChunk) else piece for piece in pieces]
        values = np.concatenate(whole) if not reason else np.empty(0)
        if self._rule is None:
            with np.errstate(over="ignore"):
                values = (values / len(about["used"])).astype(np.float32)
        if not np.isfinite(values).all():
            reason = "rule: what it made is beyond float32"
        update = Update(
            step=step,
            values=None if reason else values,
            heard=tuple(about["heard"]),
            missing=tuple(about["missing"]),
            suspects=about["suspects"],
            reason=reason,
        )
        norm = 0.0 if reason else float(np.linalg.norm(values.astype(np.float64)))
        receipt = {"norm": norm, "reason": reason, "used": [] if reason else about["used"]}
        if self._rule is not None and not reason:
            rule = reduce_tolerance(self._rule, about["out"])
            receipt["guarantee"] = guarantee(rule, np.sum(apart, axis=0))
        return {**receipt, "busy_s": time.perf_counter() - begin}, update

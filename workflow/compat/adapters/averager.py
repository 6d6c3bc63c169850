"""The released reducer actor for sharded aggregation.

`aggregate_in_shards` calls its methods. A run whose `reducer.use` is this class, or a subclass,
does that on one reducer.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from typing import Any, cast

import numpy as np

from learners.reducers import median
from learners.reducers.bounds import guarantee
from learners.reducers.compression import SparseChunk, add_chunks, split_chunks, to_dense
from learners.reducers.pairwise import distances_from_gram
from learners.reducers.reducer import count_unusable, filter_gradients, label_by_sender
from learners.reducers.rules import protect_statistics, weighted_sum
from learners.reducers.tolerance import rule_for_remaining
from learners.reducers.voted import distances, find_forged
from workflow.averaging.traits import ReducerSettings, RuleTraits
from workflow.compat.adapters.pairwise import centred_gram, squared_distances
from workflow.compat.adapters.training.aggregation.base import StepGradients
from workflow.compat.adapters.training.aggregation.sharded import Sharding, aggregate_in_shards
from workflow.protocols import Compression, Rule, Weighing
from workflow.types import Array, Gradient, Update


class Averager:
    """Stateless actor that performs one reducer's work in sharded aggregation.

    Args:
        rule: Aggregation rule, for which each reducer receives one chunk of every gradient. With
            None, the mean is computed from partial sums.
        compression: Sparsifies the partial sums. `collect` returns the residual, which the caller
            passes back in the next step.
    """

    def __init__(self, *, rule: Rule | None = None, compression: Compression | None = None) -> None:
        self._rule, self._compression = rule, compression

    @classmethod
    def for_run(cls, settings: ReducerSettings) -> UndividedAverager:
        """Implement `SelfDividingReducer`."""
        traits = RuleTraits.of(settings.rule)
        rule = None if traits.of_sums else settings.rule
        averagers = [
            cls(rule=rule, compression=settings.compression) for _ in range(settings.count)
        ]
        sharding = Sharding(
            averaging=settings.averaging,
            quorum=settings.quorum,
            compressed=settings.compression is not None,
            sums=traits.of_sums,
            compares=isinstance(settings.rule, Weighing),
        )
        return UndividedAverager(averagers, sharding)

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
        """Validate this reducer's gradients, sum them and split the sum into chunks.

        Args:
            step: Training step.
            offers: Gradients assigned to this reducer.
            by: Sender of each gradient.
            expected: Learner names or, with voting, the digest of each micro-batch.
            size: Required gradient length; None uses the most common one.
            pieces: Number of chunks.
            memory: Compression state from the previous step.

        Returns:
            (metadata, *chunks), followed by the new state when compressing. With a rule, chunks
            hold the unsummed gradients, (gradients, values). The metadata has heard, used,
            suspects, norms, forged, out (the number rejected), sizes and busy_s.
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
            "buffers": [o.buffers for o in usable],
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
        """Sum corresponding chunks in the given order; return (metadata, sum)."""
        begin = time.perf_counter()
        total = add_chunks(values)
        return {"busy_s": time.perf_counter() - begin}, total

    def probe(self, size: int) -> tuple[None, Array]:
        """Return `size` bytes for timing a transfer to another reducer."""
        return None, np.zeros(size, dtype=np.uint8)

    def took(self, probe: Array) -> None:
        """Receive a probe. Completion of this call marks the end of the transfer."""

    def distances(self, offers: Sequence[Gradient]) -> Array:
        """See learners/reducers/voted.py."""
        return distances(offers)

    def judge(
        self, offers: Sequence[Array], out: int
    ) -> tuple[Mapping[str, Any], Array | str, Array]:
        """Apply the rule to one chunk of all gradients, given that `out` were rejected.

        Returns:
            Metadata, the update chunk or a failure reason, and the chunk's squared distances (k,
            k).
        """
        begin = time.perf_counter()
        assert self._rule is not None
        made: Array | str
        piece = np.concatenate(offers)
        try:
            made = rule_for_remaining(self._rule, remaining=len(piece), gone=out)(piece)
        except ValueError as e:  # too few gradients; plug-ins may raise a plain ValueError
            made = f"rule: {e}"
        apart = squared_distances(piece)
        return {"busy_s": time.perf_counter() - begin}, made, apart

    def compare(self, offers: Sequence[Array]) -> tuple[Mapping[str, Any], Array, Array]:
        """Return metadata and a chunk's median-centred Gram matrix and squared distances.

        Both matrices have shape (k, k).
        """
        begin = time.perf_counter()
        piece = np.concatenate(offers)
        gram = centred_gram(piece, median(piece))
        return {"busy_s": time.perf_counter() - begin}, gram, distances_from_gram(gram)

    def weigh(
        self,
        offers: Sequence[Array],
        products: Sequence[Array],
        out: int,
        buffers: int | None = None,
    ) -> tuple[Mapping[str, Any], Array | str]:
        """Sum one chunk of the gradients, with weights from the Gram matrices of all chunks.

        The last `buffers` values of the chunk are changes of buffers; None if the model has none.

        Returns:
            Metadata, and the update chunk or a failure reason.
        """
        begin = time.perf_counter()
        made: Array | str
        try:
            gram = np.sum(products, axis=0)
            rule = rule_for_remaining(cast(Rule, self._rule), remaining=len(gram), gone=out)
            weights = cast(Weighing, rule).weights(gram)
            made = weighted_sum(piece := np.concatenate(offers), weights)
            protect_statistics(rule, piece, made, buffers=buffers)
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
        """Assemble the update from its chunks.

        Args:
            step: Training step.
            about: Merged metadata: heard, missing, suspects, used and out.
            pieces: Chunks of the sum or of the rule's result.
            apart: Squared gradient distances (k, k) within each chunk.

        Returns:
            Metadata (norm, used, reason, busy_s and a rule's guarantee) and the update.
        """
        begin = time.perf_counter()
        reason = next((piece for piece in pieces if isinstance(piece, str)), "")
        whole = [to_dense(piece) if isinstance(piece, SparseChunk) else piece for piece in pieces]
        values = np.concatenate(whole) if not reason else np.empty(0)
        if self._rule is None:
            with np.errstate(over="ignore"):
                values = (values / len(about["used"])).astype(np.float32)
        if not np.isfinite(values).all():
            reason = "rule: the update is not finite in float32"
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
            rule = rule_for_remaining(self._rule, remaining=len(about["used"]), gone=about["out"])
            receipt["guarantee"] = guarantee(rule, np.sum(apart, axis=0))
        return {**receipt, "busy_s": time.perf_counter() - begin}, update


class UndividedAverager:
    """A `reducer.use` instance that does the work of several `Averager`s in one process."""

    def __init__(self, averagers: Sequence[Averager], sharding: Sharding) -> None:
        self._averagers = averagers
        self._sharding = sharding

    def reduce(
        self,
        step: int,
        gradients: Sequence[Gradient],
        expected: Sequence[str] | Mapping[str, str],
        senders: Sequence[str] = (),
        *,
        memory: dict[str, Any] | None = None,
    ) -> tuple[Mapping[str, Any], Update]:
        """Aggregate a step's gradients, which bear their senders' names."""
        by_name = {gradient.learner: gradient for gradient in gradients}
        offered = StepGradients(
            step=step, payloads=by_name, expected=expected, decided=lambda *result: None
        )
        memory = {} if memory is None else memory
        return aggregate_in_shards(self._averagers, offered, self._sharding, memory)

    def state(self) -> Mapping[str, Array]:
        return {}

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Do nothing: the run keeps the residuals of compression."""

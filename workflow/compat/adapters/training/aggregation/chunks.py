"""The released aggregator of one chunk. A run uses `learners.peers.phases.aggregation`."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from torch import Tensor

from learners.peers.chunks import put_mean, put_update
from learners.reducers.angles import mirrored
from learners.reducers.rules import Mean
from learners.reducers.tensors import inner_products
from workflow.averaging.traits import RuleTraits
from workflow.protocols import Rule
from workflow.types import Array


class ChunkAggregator:
    """Applies a rule to one chunk on the host."""

    def __call__(
        self, rule: Rule, rows: Sequence[Tensor], out: Tensor, *, buffers: int | None, measure: bool
    ) -> Array:
        """Write the rule's result to `out`. For `buffers`, see `protect_statistics`.

        Returns:
            The inner products of the rows and the result, also unless they are to be measured.

        Raises:
            ValueError: The rule needs more rows, or a row or its result is unusable.
        """
        if isinstance(rule, Mean):
            products = put_mean(rows, out, buffers=buffers)
        else:
            put_update(rule, rows, out, buffers=None if RuleTraits.of(rule).by_column else buffers)
            products = mirrored(inner_products([*rows, out]).numpy())
        if not np.isfinite(products).all():
            raise ValueError(f"{rule} returned non-finite values")
        return products

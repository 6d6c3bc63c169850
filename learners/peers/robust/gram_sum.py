"""Sum the Gram matrices of all chunks, for a rule that compares whole gradients.

Every rank adds the matrices of the chunks' senders in the same order, and so gets the same bits.
The other aggregators of a chunk check its matrix against their own.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
from torch import Tensor

from learners.peers.agreement import AllGather
from learners.peers.chunks import Chunk, finite_gram
from learners.peers.transport import Exchanges
from workflow.arrays.digests import digest_of
from workflow.averaging.blocks import Claim, ClaimKind
from workflow.types import Array

ROUNDING = 1e-11  # of the product of two norms; other processors add in another order


class GramSum(NamedTuple):
    """The inner products (k, k) of whole gradients, and the digests that confirm them."""

    gram: Array
    claims: dict[Claim, str]


def sum_grams(
    gather: AllGather,
    chunks: Sequence[Chunk],
    rows: Mapping[Chunk, Sequence[Tensor]],
    *,
    rank: int,
    gradients: int,
) -> Exchanges[GramSum]:
    """Exchange the lower triangles of the chunks' matrices.

    Args:
        gather: The group's exchange.
        chunks: All chunks, in the order of their values.
        rows: For the chunks that this rank aggregates, that range of every gradient.
        rank: This rank.
        gradients: The number of gradients, k.
    """
    lower = np.tri(gradients, dtype=bool)
    senders = [chunk.owners[0] for chunk in chunks]
    slots = [senders[:i].count(sender) for i, sender in enumerate(senders)]
    own = {chunk: finite_gram(values) for chunk, values in rows.items()}
    message = np.zeros((max(slots) + 1, lower.sum()))
    for chunk, sender, slot in zip(chunks, senders, slots, strict=True):
        if sender == rank:
            message[slot] = own[chunk][lower]
    table, _ = yield from gather(message.ravel())
    announced = table.reshape(len(table), *message.shape)[senders, slots]

    claims = {}
    gram = np.zeros(lower.shape)
    with np.errstate(invalid="ignore", over="ignore"):  # a sender may announce anything
        for place, (chunk, products) in enumerate(zip(chunks, announced, strict=True)):
            is_wrong = chunk in own and not _agree(products, own[chunk], lower)
            believed = own[chunk][lower] if is_wrong else products
            claims[Claim(ClaimKind.GRAM, chunk.owners, place)] = digest_of({"gram": believed})
        gram[lower] = announced.sum(axis=0)
    return GramSum(np.where(lower, gram, gram.T), claims)


def _agree(announced: Array, own: Array, lower: Array) -> bool:
    norms = np.sqrt(own.diagonal())
    allowed = ROUNDING * np.outer(norms, norms)
    return bool((np.abs(announced - own[lower]) <= allowed[lower]).all())

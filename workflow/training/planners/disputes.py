"""Find the pairs of ranks that contradict each other, from their digests of one traced step.

Such a step sends all values straight to their receivers, even under NCCL. So two honest ranks never
form such a pair. A difference spreads to everything that is computed from it, so only the earliest
kind of values that differ counts.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from itertools import combinations

from workflow.averaging.blocks import Claim, ClaimKind, Contribution, Fault

Pair = tuple[int, int]


def first_differences(faults: Mapping[int, Fault]) -> dict[Claim, dict[int, str]]:
    """Return the earliest values on which ranks differ, with their digests by rank."""
    seen: dict[Claim, dict[int, str]] = defaultdict(dict)
    for rank, fault in faults.items():
        for claim, digest in fault.claims.items():
            seen[claim][rank] = digest
    differing = {claim: by for claim, by in seen.items() if len(set(by.values())) > 1}
    first = min((claim.kind.value for claim in differing), default=None)
    return {claim: by for claim, by in differing.items() if claim.kind.value == first}


def disputing_pairs(
    faults: Mapping[int, Fault], inputs: Sequence[Contribution], finished: Collection[int]
) -> list[Pair]:
    """Return the pairs of which at least one rank is faulty.

    Args:
        faults: Of the ranks that refused the step because digests differed.
        inputs: The step's gradients.
        finished: The ranks that report having applied it.
    """
    found: set[Pair] = set()
    differences = first_differences(faults)
    for claim, digests in differences.items():
        for a, b in _comparable(claim, inputs, digests):
            if a in digests and b in digests and digests[a] != digests[b]:
                found.add((min(a, b), max(a, b)))
    if not differences:
        for rank, fault in faults.items():
            # Either that peer sent a digest which it did not report, or this rank invents one.
            peers = [peer for peer in fault.differing if peer in faults or peer in finished]
            found.update((min(rank, peer), max(rank, peer)) for peer in peers if peer != rank)
    return sorted(found)


def _comparable(claim: Claim, inputs: Sequence[Contribution], ranks: Collection[int]) -> list[Pair]:
    """Return a sender with each receiver, and the ranks that computed from equal values."""
    if claim.kind is ClaimKind.GRADIENT:
        gradient = inputs[claim.position]
        computed = gradient.ranks + gradient.auditors  # differences among these are left to ballots
        return [(gradient.ranks[0], owner) for owner in claim.owners if owner not in computed]
    if claim.kind is ClaimKind.VERDICT:
        return [*combinations(claim.owners, 2)]
    if claim.kind is ClaimKind.SUMMARY:  # of values that were found equal
        return [*combinations(ranks, 2)]
    if claim.kind is ClaimKind.OBJECTION:  # its cause lies with a rank that has not reported
        return []
    return [(claim.owners[0], rank) for rank in ranks]

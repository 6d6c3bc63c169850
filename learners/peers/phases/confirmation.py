"""What the ranks compare before they apply an update of distrusted aggregators.

Every rank applies the chunks as their senders published them. The other aggregators of a chunk
accept it if it equals their own result, up to the rounding of other hardware.

Each rank states one digest of all that. If they differ in a *traced* step, it hashes every message
that it has sent or received. From those digests, the driver finds the ranks that contradict each
other; see `workflow.training.planners.disputes`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor

from learners.peers.chunks import Chunk
from learners.peers.phases.aggregation import ChunkRows, Finding, Owners
from learners.runtime import devices
from workflow.averaging.blocks import Claim, ClaimKind, Contribution
from workflow.data.arrays.digests import digest_of

ROUNDING = 1e-5  # between two aggregators' results, relative to the norm of a usual gradient
LINE = 4096  # values with distinct keys
LINES_AT_ONCE = 4096  # which limits the temporary memory

Division = Mapping[Owners, Sequence[Chunk]]  # all chunks, by their aggregators


class UpdateChecksum:
    """Stands for the bits of an update. A GPU computes it without a copy to the host.

    There it is a linear form of the 32-bit words modulo 2**64, whose factors are random and new
    for each group. Integer sums are exact in any order. A change that does not depend on those
    factors passes with a probability below 2**-25, even if it only reorders values.
    """

    def __init__(self, secret: bytes, size: int, device: torch.device) -> None:
        rng = np.random.default_rng([*secret])
        keys = rng.integers(-(2**63), 2**63, LINE + size // LINE + 1) | 1
        self._keys = torch.from_numpy(keys).to(device)

    def __call__(self, update: Tensor) -> str:
        if devices.is_on_host(update):
            return _hash([update])
        words = update.view(torch.int32)
        whole = len(words) - len(words) % LINE
        parts = [*torch.split(words[:whole].view(-1, LINE), LINES_AT_ONCE), words[whole:][None]]
        sums = torch.cat([(part * self._keys[: part.shape[1]]).sum(1) for part in parts])
        return str(int((sums * self._keys[LINE:]).sum()))


def refused_results(
    checked: Division, results: Tensor, update: Tensor, scales: Mapping[Owners, float]
) -> set[Owners]:
    """Return the chunks that came back otherwise than this rank computed them.

    Args:
        checked: The chunks that it aggregates but does not send.
        results: Its own results.
        update: The published ones.
        scales: The norms against which rounding is judged. Without one, the bits must be equal.
    """
    refused = set()
    for owners, chunks in checked.items():
        own, published = ([chunk.of(flat) for chunk in chunks] for flat in (results, update))
        if devices.is_on_host(update) and all(map(np.array_equal, own, published)):
            continue
        difference = torch.cat(own) - torch.cat(published)
        distance = float(torch.linalg.vector_norm(difference, dtype=torch.float64))
        if not distance <= ROUNDING * scales.get(owners, 0.0):
            refused.add(owners)
    return refused


def summary_claims(*facts: object, objector: int | None) -> dict[Claim, str]:
    """Hash values that all ranks must have alike. An objection differs even from another one."""
    return {
        Claim(ClaimKind.SUMMARY, ()): _hash([], repr(facts)),
        Claim(ClaimKind.OBJECTION, ()): _hash([], repr(objector)),
    }


def gradient_claims(
    division: Division, inputs: Sequence[Contribution], own: Mapping[str, Tensor], rows: ChunkRows
) -> dict[Claim, str]:
    """Hash the gradients that this rank computed, and the chunks of them that it received."""
    claims = {}
    for i, gradient in enumerate(inputs):
        if gradient.digest:  # it was checked when it was loaded
            continue
        computed = own[gradient.name].cpu() if gradient.name in own else None
        for owners, chunks in division.items():
            digest = ""
            if computed is not None:
                digest = _hash([chunk.of(computed) for chunk in chunks])
            elif chunks[0] in rows:
                digest = _hash([rows[chunk][i] for chunk in chunks])
            claims[Claim(ClaimKind.GRADIENT, owners, i)] = digest
    return claims


def finding_claims(
    division: Division, rounds: Sequence[Mapping[Owners, Finding]]
) -> dict[Claim, str]:
    """Hash the findings as their senders announced them."""
    claims = {}
    for owners in division:
        described = " ".join(describe(found[owners]) for found in rounds)
        claims[Claim(ClaimKind.FINDINGS, owners)] = _hash([], described)
    return claims


def update_claims(
    division: Division, update: Tensor | None, accepted: Mapping[Owners, bool]
) -> dict[Claim, str]:
    """Hash the chunks as they were published, and this rank's verdict on those it aggregates."""
    on_host = None if update is None else update.cpu()
    claims = {}
    for owners, chunks in division.items():
        values = [] if on_host is None else [chunk.of(on_host) for chunk in chunks]
        claims[Claim(ClaimKind.UPDATE, owners)] = _hash(values)
        verdict = _hash([], str(accepted[owners])) if owners in accepted else ""
        claims[Claim(ClaimKind.VERDICT, owners)] = verdict
    return claims


def describe(finding: Finding) -> str:
    """Return what all ranks learn of a finding."""
    return f"{sorted(finding.unusable)} {bool(finding.failure)}"


def _hash(values: Sequence[Tensor], label: str = "") -> str:
    return digest_of({str(i): one.cpu().numpy() for i, one in enumerate(values)}, label=label)

"""The manifest of a training step: the inputs and assignment needed to reproduce it.

Groups are drawn from a public key, a hash of the run's seed, the step and the digest of the step's
initial weights. They cannot be predicted before the previous step is committed, and can be verified
afterwards with `audit`. Auditors are drawn from a second key, which learners cannot compute, and
do not affect who else is chosen.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from workflow.data.arrays.digests import DIGEST_BYTES
from workflow.errors import DataError
from workflow.votes.hosts import across_hosts
from workflow.votes.placements import Groups, Placement, shuffled

AUDITED = 2  # copies of a micro-batch that one learner computes and another checks


@dataclass(frozen=True, kw_only=True)
class MicroBatchSpec:
    """Identifies a micro-batch by its samples, in order, and a digest of their keys and data."""

    data: str
    rows: tuple[tuple[str, int, int], ...] = ()  # (stream, iteration, box); the name is hashed
    seed: int = 0  # for all of a learner's random draws on this micro-batch


@dataclass(frozen=True, kw_only=True)
class Manifest:
    """The inputs of one training step and their assignment to named learners."""

    step: int
    weights: str  # digest of the weights that all gradients must use
    # The voters' common fingerprint, or "" if unknown. Other environments may round differently.
    environment: str
    key: str  # hexadecimal seed of the assignment
    parts: tuple[MicroBatchSpec, ...]
    copies: tuple[int, ...]  # r per micro-batch; majorities refer to r, not to those present
    groups: tuple[tuple[str, ...], ...]  # learners per micro-batch; under r if too few are up
    shadows: Mapping[str, int] = field(default_factory=dict)  # on probation: checked, not counted

    @cached_property
    def digest(self) -> str:
        """The digest of all fields."""
        text = json.dumps(self, default=vars, sort_keys=True, separators=(",", ":"))
        return hashlib.blake2b(text.encode(), digest_size=DIGEST_BYTES).hexdigest()


def step_key(seed: int, step: int, weights: str) -> str:
    """Return the public key that seeds a step's random assignment."""
    text = f"{seed}/{step}/{weights}"
    return hashlib.blake2b(text.encode(), digest_size=DIGEST_BYTES).hexdigest()


def assign_step(
    step: int,
    *,
    seed: int,
    weights: str,
    environment: str,
    parts: Sequence[MicroBatchSpec],
    copies: Sequence[int],
    learners: Sequence[str],
    placement: Placement,
    probation: Sequence[str] = (),
    audit_key: str = "",
) -> Manifest:
    """Build a step's manifest deterministically, regardless of the order of `learners`."""
    if len(copies) != len(parts) or not all(r > 0 for r in copies):
        raise DataError(
            f"Cannot assign step {step}: copies must have a positive count for each of the "
            f"{len(parts)} micro-batches (got {list(copies)})."
        )
    key = step_key(seed, step, weights)
    names = sorted(set(learners) - set(probation))
    return Manifest(
        step=step,
        weights=weights,
        environment=environment,
        key=key,
        parts=tuple(parts),
        copies=tuple(copies),
        groups=_groups(placement, names, copies, key, audit_key),
        shadows={
            name: int(step_key(0, i, key), 16) % len(parts)
            for i, name in enumerate(sorted(set(probation)))
            if parts
        },
    )


def _groups(
    placement: Placement, names: Sequence[str], copies: Sequence[int], key: str, audit_key: str
) -> Groups:
    if not audit_key:
        return placement.groups(names, copies, key=key)
    public = placement.groups(names, [1 if r == AUDITED else r for r in copies], key=key)
    groups = []
    for part, (r, group) in enumerate(zip(copies, public, strict=True)):
        others = [name for name in names if name not in group] if r == AUDITED else []
        groups.append((*group, *shuffled(others, f"{audit_key}/{part}")[:1]))
    return tuple(groups)


def audit(deal: Mapping[str, Any], *, seed: int, placement: Placement) -> bool:
    """Return whether the groups in a `vote/deal` journal event follow from the seed."""
    key = step_key(seed, deal["step"], deal["weights"])
    names = sorted({*deal["among"]} - {*deal["shadows"]})
    placement = across_hosts(placement, deal.get("hosts", {}))
    groups = _groups(placement, names, deal["copies"], key, deal.get("audit_key", ""))
    return bool(key == deal["key"] and [list(group) for group in groups] == deal["groups"])

"""The deal of one training step, written down: whoever has the manifest can do the step again.

Groups are drawn from a public key: a hash of the run's seed, the step and the digest of the weights
that the step begins with. Nobody knows a step's groups before the step before it is committed, and
everybody can check them afterwards (`audit`).
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import cached_property
from typing import Any

from workflow.digests import DIGEST_BYTES
from workflow.errors import DataError
from workflow.votes.placements import Placement


@dataclass(frozen=True, kw_only=True)
class MicroBatchSpec:
    """A part of a step's batch: its ordered rows, and the digest of rows and data."""

    data: str
    rows: tuple[tuple[str, int, int], ...] = ()  # (stream, iteration, box)
    seed: int = 0  # of every random draw that a learner makes on it


@dataclass(frozen=True, kw_only=True)
class Manifest:
    """One training step. Learners are known by name."""

    step: int
    weights: str  # digest of those that every gradient is computed with
    environment: str  # fingerprint that all voters share, "" when not known yet; unlike ones need
    # not agree bit for bit
    key: str  # hex: all chance of the deal comes from it
    parts: tuple[MicroBatchSpec, ...]
    copies: tuple[int, ...]  # r of each part: a majority is one of r, whoever is there
    groups: tuple[tuple[str, ...], ...]  # learners of each part; fewer than r where r are not there
    shadows: Mapping[str, int] = field(default_factory=dict)  # on probation: heard, not counted

    @cached_property
    def digest(self) -> str:
        """Of all of the above."""
        text = json.dumps(asdict(self), sort_keys=True, separators=(",", ":"))
        return hashlib.blake2b(text.encode(), digest_size=DIGEST_BYTES).hexdigest()


def step_key(seed: int, step: int, weights: str) -> str:
    """The public key of a step's draws."""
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
) -> Manifest:
    """The manifest of a step: a pure function, whatever the order in which learners are given."""
    if len(copies) != len(parts) or not all(r > 0 for r in copies):
        raise DataError(
            f"deal of step {step}: wanted copies > 0 for each of {len(parts)} parts, got "
            f"{list(copies)}."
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
        groups=placement.groups(names, copies, key=key),
        shadows={
            name: int(step_key(0, i, key), 16) % len(parts)
            for i, name in enumerate(sorted(set(probation)))
            if parts
        },
    )


def audit(deal: Mapping[str, Any], *, seed: int, placement: Placement) -> bool:
    """Whether the groups of a deal in the journal (`vote/deal`) are those that its seed gives."""
    key = step_key(seed, deal["step"], deal["weights"])
    names = sorted({*deal["among"]} - {*deal["shadows"]})
    groups = placement.groups(names, deal["copies"], key=key)
    return bool(key == deal["key"] and [list(group) for group in groups] == deal["groups"])

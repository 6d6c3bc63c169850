"""Detect learners whose gradients persistently oppose the others, from cosines alone.

One opposing step proves nothing, since late in training gradients are mostly noise. A learner that
opposes the others in nearly every step of a long window is malicious or faulty.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from workflow.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class Suspicion:
    """Thresholds for flagging a learner that opposes the others.

    With pure noise, at worst about 40% of gradients exceed the margin. The defaults then flag an
    honest learner in one out of 60 million windows of 30 steps.

    Attributes:
        steps: Window length. Learners with a shorter history are never flagged.
        share: Fraction of the window in which the learner must oppose the others.
        margin: A cosine below -margin counts as opposing.
        to_update: Whether the cosines are those to the update. The residuals of momentum sum to
            about zero, so honest learners then seem to oppose each other.
    """

    steps: int = 30
    share: float = 0.9
    margin: float = 0.05
    to_update: bool = False

    def __post_init__(self) -> None:
        if self.steps < 1 or not 0.5 < self.share <= 1 or not 0 <= self.margin < 1:
            raise ConfigError(
                f"Suspicion requires steps >= 1, 0.5 < share <= 1, 0 <= margin < 1, got {self}."
            )


def find_suspects(cosines: Mapping[str, Sequence[float]], suspicion: Suspicion) -> dict[str, str]:
    """Return the suspect learners, each with a reason.

    `cosines` holds each learner's `angles.agreement` values, oldest first. If half of the learners
    or more qualify, none is returned, because the honest side cannot be identified.
    """
    judged = {name: list(c)[-suspicion.steps :] for name, c in cosines.items()}
    judged = {name: c for name, c in judged.items() if len(c) == suspicion.steps}
    against = {name: sum(x < -suspicion.margin for x in c) for name, c in judged.items()}
    named = {name: n for name, n in against.items() if n >= suspicion.share * suspicion.steps}
    if 2 * len(named) >= len(judged):
        return {}
    return {
        name: f"opposes the others in {n} of {suspicion.steps} steps" for name, n in named.items()
    }

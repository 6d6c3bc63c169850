"""The verdict on one set of weights, which their checkpoint and every export of them carry."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from workflow.errors import sanitise_text
from workflow.scoring.doubts import Doubt
from workflow.scoring.outcome import better_baselines, verdict
from workflow.scoring.phases import weak_phases
from workflow.scoring.rollout_verdict import RolloutVerdict
from workflow.system.plural import counted

VERSION = 1
KEY = "verdict"  # in the header of an export
OF_LAST = " after the last trained output"
NOT_JUDGED = "These weights were not judged. Test them with `billow evaluate`."
DIVERGED = "The training had DIVERGED at these weights."
UNCOMPRESSED = "This verdict is on the model before its compression."

Scores = Mapping[str, Any]  # like the entry "baselines" of summary.json


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """What the final validation of a run has found. `str` gives it in words.

    Attributes:
        scores: The comparisons with baselines, each like `summary["baselines"]`.
        rollout: The verdict on the rollouts of a next-step model.
        diverged: Whether the training had diverged.
        compressed: Whether the weights were compressed after they were judged.
    """

    scores: Sequence[Scores] = ()
    rollout: RolloutVerdict | None = None
    diverged: bool = False
    compressed: bool = False

    @property
    def fails(self) -> bool:
        """Whether the model loses to a baseline, or diverges."""
        return bool(self.failures())

    def failures(self) -> list[str]:
        """Return the sentences that say so."""
        lost = [one for one in self.scores if better_baselines(*_errors(one), one["metric"])]
        of_rollouts = self.rollout.failures() if self.rollout else []
        return [*[DIVERGED] * self.diverged, *map(describe_scores, lost), *of_rollouts]

    def describe_failure(self, model: object) -> str:
        """Return a message on the model with this name, or "" if it does not fail."""
        failures = " ".join(self.failures())
        return failures and sanitise_text(f"{model} has failed its validation. {failures}")

    def sentences(self) -> list[str]:
        """State the whole verdict."""
        found = [DIVERGED] * self.diverged
        for scores in self.scores:
            found += [describe_scores(scores), *weak_phases(scores)]
        found += self.rollout.sentences() if self.rollout else []
        if not found:
            return [NOT_JUDGED]
        return [*map(sanitise_text, found), *[UNCOMPRESSED] * self.compressed]

    def __str__(self) -> str:
        return "\n".join(self.sentences())

    def to_stored(self) -> dict[str, Any]:
        """Return the JSON values."""
        return {
            "version": VERSION,
            "scores": [*self.scores],
            "rollout": self.rollout.to_stored() if self.rollout else None,
            "diverged": self.diverged,
        }

    @classmethod
    def of_summary(cls, summary: Mapping[str, Any]) -> Verdict:
        """Return the verdict in these entries of summary.json."""
        scores = filter(None, [summary.get("baselines"), *summary.get("other_scores", ())])
        return cls(scores=[*scores], rollout=RolloutVerdict.from_stored(summary.get("rollout")))

    @classmethod
    def of_header(cls, about: Mapping[str, Any]) -> Verdict:
        """Return the verdict of an export or a loaded model."""
        is_compressed = "encoded" in about or "skipped" in about
        return replace(cls.from_stored(about.get(KEY)), compressed=is_compressed)

    @classmethod
    def from_stored(cls, stored: Any) -> Verdict:
        """Invert `to_stored`. Anything else gives a verdict that says nothing."""
        try:
            found = cls(
                scores=tuple(stored["scores"]),
                rollout=RolloutVerdict.from_stored(stored["rollout"]),
                diverged=bool(stored["diverged"]),
            )
            found.sentences()  # fails for damaged scores
            return found if stored["version"] == VERSION else cls()
        except AttributeError, LookupError, TypeError, ValueError, OverflowError:
            return cls()


def describe_scores(scores: Scores) -> str:
    """State a stored comparison with baselines."""
    what = str(scores["metric"])
    if "samples" in scores:
        what += f" on {counted(scores['samples'], 'sample')}"
    if "iterations" in scores:
        what += OF_LAST
    return verdict(what, *_errors(scores), None, Doubt.from_stored(scores.get("doubt")))


def _errors(scores: Scores) -> tuple[float, dict[str, float]]:
    """JSON has NaN and infinity as text."""
    baselines = {name: float(error) for name, error in scores["baselines"].items()}
    return float(scores["value"]), baselines

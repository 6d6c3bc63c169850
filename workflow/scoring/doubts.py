"""The reasons for which a lower error than that of the baselines is no evidence of a win.

None of them excuses a loss.
"""

from __future__ import annotations

import math
from enum import StrEnum

import numpy as np

from workflow.data.types import Array

CONFIDENCE = 0.99  # of the one-sided test of a model's lead


class Doubt(StrEnum):
    """Stored results have these values."""

    NONE = ""
    BETWEEN = "between"
    TRAINED = "trained"
    CHANCE = "chance"

    @classmethod
    def from_stored(cls, stored: object) -> Doubt:
        """Return NONE for anything else than a value."""
        return cls(stored) if isinstance(stored, str) and stored in cls else cls.NONE

    def sentence(self, subject: str = "This score shows") -> str:
        return f"{subject} no win, because {REASONS[self]}."


REASONS = {
    Doubt.BETWEEN: "these outputs lie between trained ones",
    Doubt.TRAINED: "the model was trained on some of these outputs",
    Doubt.CHANCE: "the scored samples are too few or too mixed to rule out chance",
}


def doubt_of_samples(*, are_between: bool, trained: int) -> Doubt:
    """Return the doubt about samples of which so many are identical to training data."""
    if trained:
        return Doubt.TRAINED
    return Doubt.BETWEEN if are_between else Doubt.NONE


@np.errstate(all="ignore")
def doubt_of_errors(model: Array, baseline: Array, negligible: float = 0.0) -> Doubt:
    """Test a model's lead with Student's t, given both errors as (samples, channels).

    The lead in a sample is (baseline - model) / (baseline + model + negligible). So all samples
    count alike, except those in which nothing happens. NaN marks the channels without a score.
    """
    from scipy.special import stdtrit  # the page only reads verdicts

    own, other = np.nansum(model, axis=1), np.nansum(baseline, axis=1)
    floor = negligible * np.count_nonzero(~np.isnan(model), axis=1)
    leads = ((other - own) / (other + own + floor))[other + own > 0]
    if len(leads) < 2:
        return Doubt.CHANCE
    margin = stdtrit(len(leads) - 1, CONFIDENCE) * leads.std(ddof=1) / math.sqrt(len(leads))
    return Doubt.NONE if leads.mean() > margin else Doubt.CHANCE

"""The scores of an inversion that a pooled distribution or a mean distance would hide."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from learners.evaluation import metrics
from learners.evaluation.regions import BULK, LAYER
from learners.evaluation.results import Row


@dataclass(frozen=True, kw_only=True)
class InversionScores:
    """One predictor's scores over all boxes. Each is NaN if it applies to no box.

    Attributes:
        direction: Share of the draws whose mean u_x has the true sign.
        counter_error: Mean absolute error of a draw's counter-streaming fraction, in the boxes
            where the true one is above 1 %. An error of 3 percentage points is 0.03.
        counter_error_of_mean: The same error of each box's mean fraction over its draws.
        mixed_boxes: The number of those boxes.
        crps_x: CRPS of the quantiles of u_x [m c].
        covered_x: How often the true mean and spread of u_x lie in the draws' central interval;
            see `metrics.nominal_coverage`.
        vortex_auc: The probability that a vortex box has a higher vortex score than a bulk box.
    """

    direction: float
    counter_error: float
    counter_error_of_mean: float
    mixed_boxes: int
    crps_x: float
    covered_x: float
    vortex_auc: float


def inversion_scores(results: Sequence[Row], predictor: str = "model") -> InversionScores:
    """Summarise the results of the predictor with this name.

    Args:
        results: One per box and predictor, as in `Evaluation.rows` or from `evaluate_predictors`.
        predictor: Such as `RidgeBaseline.name` or `NearestSampleBaseline.name`.

    Raises:
        ValueError: It has no results.
    """
    own = [result for result in results if result["of"] == predictor]
    if not own:
        known = sorted({result["of"] for result in results})
        raise ValueError(f"There are no results of '{predictor}', only of {known}.")

    def values(*names: str) -> list[float]:
        return [result[name] for result in own for name in names if not math.isnan(result[name])]

    def mean(*names: str) -> float:
        found = values(*names)
        return float(np.mean(found)) if found else math.nan

    vortex = [result["vortex_score"] for result in own if result["region"] in LAYER.values()]
    bulk = [result["vortex_score"] for result in own if result["region"] in BULK.values()]
    return InversionScores(
        direction=mean("direction"),
        counter_error=mean("counter_error"),
        counter_error_of_mean=mean("counter_error_of_mean"),
        mixed_boxes=len(values("counter_error")),
        crps_x=mean("crps_x"),
        covered_x=mean("covered mean u_x", "covered std u_x"),
        vortex_auc=metrics.auc(np.array(vortex), np.array(bulk)),
    )

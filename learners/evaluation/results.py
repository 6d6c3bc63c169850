"""Evaluation results shared by the tables and the plots."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from learners.evaluation import metrics
from workflow.data.contract.cloud_columns import MOMENTA, CloudColumns
from workflow.data.types import Array, Sample

Row = dict[str, Any]
Headings = Mapping[str, tuple[str, str]]  # metric -> (heading, format)
ERROR = "{:.3g}"


def scored_columns(columns: CloudColumns, count: int) -> int:
    """Return how many of a cloud's `count` columns are scored: the momenta, or else all."""
    return min(3, count) if columns.are_momenta else count


def headings(columns: CloudColumns, count: int) -> Headings:
    """Return the metrics of the tables, for so many scored columns. Squares are shown as RMS."""
    found = {"direction": ("direction", "{:.1%}"), "chamfer": ("Chamfer", ERROR)}
    for score in ("w1", "w2"):
        for i in range(count):
            heading = f"{score.upper()} {columns.name(i)}"
            found[f"{score}_{metrics.column_key(i)}"] = heading, ERROR
    return found | {
        "crps_x": (f"CRPS {columns.name(0)}", ERROR),
        "spectrum_square": ("spectrum", ERROR),
        "covered": ("covered", "{:.0%}"),
        "width": ("width", ERROR),
    }


def with_column_names(rows: Sequence[Row], columns: CloudColumns, count: int) -> list[Row]:
    """Name the scores after their columns, unless these are momenta, and drop those of a flow."""
    if columns.are_momenta:
        return [*rows]
    names = {metrics.column_key(i): columns.name(i) for i in range(count)}

    def renamed(key: str) -> str | None:
        if match := OF_A_COLUMN.fullmatch(key):
            return (match[1] or match[2]) + names[match[3]] if match[3] in names else None
        return None if OF_A_FLOW.fullmatch(key) else key

    return [{new: value for key, value in row.items() if (new := renamed(key))} for row in rows]


OF_A_COLUMN = re.compile(r"(?:(w[12]_|crps_|covered_)|(.*(?:mean|std) )u_)(\w+)")
OF_A_FLOW = re.compile(r"region|direction|chamfer|counter_error.*|mixed_boxes|.*vortex_.*")
COLUMNS = headings(MOMENTA, 3)
INVERSION_COLUMNS = {  # the same for the fields of `InversionScores`
    "direction": COLUMNS["direction"],
    "counter_error": ("counter-streaming error", "{:.1%}"),
    "counter_error_of_mean": ("of the mean draw", "{:.1%}"),
    "crps_x": COLUMNS["crps_x"],
    "covered_x": ("covered u_x", "{:.0%}"),
    "vortex_auc": ("vortex AUC", "{:.3f}"),
}


def own_iteration(sample: Sample) -> int:
    """Return a sample's iteration in its own simulation, or else its output's position there.

    `Sample.iteration` counts the outputs of all members of an ensemble, so it is not a time.
    """
    member = sample.member
    if member is None:
        return sample.iteration
    return member.step if member.iteration is None else member.iteration


@dataclass(frozen=True, kw_only=True)
class BoxResult:
    """The truth and the model's prediction for one box, kept for plots and latents.csv."""

    sample: Sample
    region: str
    truth: Array  # (n, 3): the first columns
    drawn: Array  # (n, 3), pooled over draws; (0, 3) if there are none
    spectra: Mapping[str, Array]
    latent: Array | None
    vortex_score: float = math.nan  # of the model's clouds
    true_vortex_score: float = math.nan
    error: float = math.nan  # their CRPS of u_x

"""The variables and attributes of the output, as documented in docs/development/formats.md."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from workflow.commands.inference.actor import BoxResult
from workflow.commands.inference.source import Work
from workflow.data.arrays import scratch
from workflow.data.types import Array

FORMAT = "billow predictions 1"
SCORES = ("anomaly", "error", "novelty")


def attributes(about: Mapping[str, Any]) -> dict[str, str]:
    """Return the attributes for a model with the given export header."""
    units = {f"units/{n}": a["units"] for n, a in about["arrays"].items() if a["units"]}
    return {"format": FORMAT, "model": about["model"]["use"], **units}


def variables(work: Work, results: Sequence[BoxResult], weights_step: int) -> dict[str, Array]:
    """Return one step, with one row per box."""
    boxes = work.iteration.boxes
    integers = {
        "iteration": work.iteration.number,
        "weights_step": weights_step,
        "skipped_blocks": max((result.skipped_blocks for result in results), default=0),
        "dropped": len(work.dropped),
        "dropped_iterations": work.dropped,
        "box": [box.index for box in boxes],
        "box_offset": [box.offset for box in boxes],
        "box_extent": [box.extent for box in boxes],
    }
    by_box = [_box_variables(result) for result in results]
    names = dict.fromkeys([*SCORES, *(name for own in by_box for name in own)])
    return {
        "time": np.array(work.iteration.time_s, np.float64),
        **{name: np.array(value, np.int64) for name, value in integers.items()},
        **{name: _stack([own.get(name) for own in by_box]) for name in names},
    }


def _box_variables(result: BoxResult) -> dict[str, Array | float]:
    """Return the values that one box has, by the name of their variable."""
    values: dict[str, Array | float | None] = {
        "anomaly": result.anomaly,
        "error": result.error,
        "novelty": result.novelty,
        "vortex_score": result.vortex_score,
        "latent": result.latent,
        **{f"prediction/{name}": array for name, array in result.predictions.items()},
        **{f"forecast/{name}": array for name, array in result.forecasts.items()},
        "forecast_iteration": result.forecast_iteration,
        "member": result.member,
    }
    return {name: value for name, value in values.items() if value is not None}


def _stack(samples: Sequence[Any]) -> Array:
    """Stack samples that may be None or differ in size. The padding is NaN, or -1 for integers."""
    given = {i: np.asarray(row) for i, row in enumerate(samples) if row is not None}
    shape = tuple(map(max, zip(*(row.shape for row in given.values()), strict=True)))
    integer = any(row.dtype.kind == "i" for row in given.values())
    double = any(row.ndim and row.dtype == np.float64 for row in given.values())
    padding = np.int64(-1) if integer else np.float64("nan") if double else np.float32("nan")
    stacked = scratch.empty((len(samples), *shape), padding.dtype, like=[*given.values()])
    stacked[[i not in given or given[i].shape != shape for i in range(len(samples))]] = padding
    for i, row in given.items():
        stacked[i, ...][tuple(map(slice, row.shape))] = row
    return stacked

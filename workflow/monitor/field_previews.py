"""Encode the truth, prediction and error of a field as journal events of bounded size."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from workflow.monitor.thumbnails import SIDE, encode_thumbnail
from workflow.scoring.domain import axis_name
from workflow.types import Array

EVENT = "learner/field"  # `step` is the training step
PANELS = ("truth", "prediction", "error")
MAX_VIEWS = 6  # channels and planes per preview
MAX_POINTS = 256  # of a curve


def field_previews(
    truth: Array, prediction: Array, *, records: Sequence[str], axes: Sequence[str] = ()
) -> list[dict[str, Any]]:
    """Return the event fields for each of the first channels.

    A 1-D grid gives curves and a 2-D grid images. A 3-D grid gives images of its three middle
    planes, or only of the x-y plane if there are too many channels.

    Args:
        truth: One sample in physical units, of shape (channels, *grid) or (values,).
        prediction: The model's output for it, of the same shape.
        records: What the channels were stacked from.
        axes: The `Box.axes` of the grid, if they are known.

    Raises:
        ValueError: The shapes differ, or the grid has more than three axes.
    """
    if truth.shape != prediction.shape or truth.ndim > 4:
        raise ValueError(f"cannot compare shape {prediction.shape} with {truth.shape} as a field")
    truth, prediction = np.atleast_2d(truth, prediction)
    names = list(records)
    if len(names) != len(truth):
        names = [f"{', '.join(records)[:30]} [{i}]" for i in range(len(truth))]
    events = []
    for name, true, predicted in zip(names[:MAX_VIEWS], truth, prediction, strict=False):
        with np.errstate(all="ignore"):  # a diverged model is reported, not warned about
            panels = np.stack([true, predicted, predicted - true])
            rms = float(np.sqrt(np.mean(np.square(panels[2], dtype=np.float64))))
        planes = 3 if 3 * len(truth) <= MAX_VIEWS else 1
        for plane, along, view in _views(panels, axes, planes=planes):
            shown = _images(view, along) if len(along) == 2 else _curves(view.reshape(3, -1))
            events.append({"name": name + plane, "value": rms, **shown})
    return events


def _views(
    panels: Array, labels: Sequence[str], *, planes: int
) -> Iterator[tuple[str, list[str], Array]]:
    """Yield a label, the axis names and the values of each view of `panels` (3, *grid)."""
    grid = panels.shape[1:]
    axes = [axis_name(i, len(grid), labels) for i, cells in enumerate(grid) if cells > 1]
    if len(axes) < 3:
        yield "", axes, panels.squeeze()
        return
    for i, axis in enumerate(axes[:planes]):
        middle = grid[i] // 2
        yield f" at {axis}={middle}", axes[:i] + axes[i + 1 :], panels.take(middle, axis=i + 1)


def _curves(view: Array) -> dict[str, Any]:
    stride = math.ceil(view.shape[1] / MAX_POINTS)
    curves = [[float(f"{value:.7g}") for value in row] for row in view[:, ::stride]]
    return {"stride": stride, "curves": dict(zip(PANELS, curves, strict=True))}


def _images(view: Array, axes: Sequence[str]) -> dict[str, Any]:
    _, rows, columns = view.shape
    # Subsample instead of averaging, which would hide errors at the scale of the grid.
    small = view[:, :: math.ceil(rows / SIDE), :: math.ceil(columns / SIDE)].astype(np.float64)
    x, y = (f"{axes[1]} [cells]", 0, columns), (f"{axes[0]} [cells]", 0, rows)
    images = zip(PANELS, small, strict=True)
    return {"images": [encode_thumbnail(name, "", "", image, x=x, y=y) for name, image in images]}

"""Encode the truth, prediction and error of a field as journal events of bounded size."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from workflow.data.types import Array
from workflow.monitor.thumbnails import SIDE, Axis, encode_thumbnail
from workflow.scoring.domain import axis_name

EVENT = "learner/field"  # `step` is the training step
PANELS = ("truth", "prediction", "error")
MAX_VIEWS = 6  # channels and planes per preview
MAX_POINTS = 256  # of a curve


class Span(NamedTuple):
    """The cells that a view has along an axis."""

    axis: str
    first: int
    stop: int


def channel_titles(records: Sequence[str], channels: int) -> list[str]:
    """Name the channels that were stacked from some records."""
    if len(records) == channels:
        return [*records]
    return [f"{', '.join(records)[:30]} [{i}]" for i in range(channels)]


def field_previews(
    truth: Array,
    prediction: Array,
    *,
    records: Sequence[str],
    axes: Sequence[str] = (),
    corner: Sequence[int] = (),
) -> list[dict[str, Any]]:
    """Return the event fields for each of the first channels.

    A 1-D grid gives curves and a 2-D grid images. A 3-D grid gives images of its three middle
    planes, or only of the x-y plane if there are too many channels.

    Args:
        truth: One sample in physical units, of shape (channels, *grid) or (values,).
        prediction: The model's output for it, of the same shape.
        records: What the channels were stacked from.
        axes: The `Box.axes` of the grid, if they are known.
        corner: The first cell along each axis, if the fields are only a region of the grid.

    Raises:
        ValueError: The shapes differ, or the grid has more than three axes.
    """
    if truth.shape != prediction.shape or truth.ndim > 4:
        raise ValueError(f"cannot compare shape {prediction.shape} with {truth.shape} as a field")
    truth, prediction = np.atleast_2d(truth, prediction)
    names = channel_titles(records, len(truth))
    events = []
    for name, true, predicted in zip(names[:MAX_VIEWS], truth, prediction, strict=False):
        with np.errstate(all="ignore"):  # a diverged model is reported, not warned about
            panels = np.stack([true, predicted, predicted - true])
            rms = float(np.sqrt(np.mean(np.square(panels[2], dtype=np.float64))))
        planes = 3 if 3 * len(truth) <= MAX_VIEWS else 1
        for plane, along, view in views_of(panels, axes, corner=corner, planes=planes):
            shown = _images(view, along) if len(along) == 2 else _curves(view.reshape(3, -1))
            events.append({"name": name + plane, "value": rms, **shown})
    return events


def views_of(
    panels: Array | Sequence[Array], labels: Sequence[str], *, corner: Sequence[int], planes: int
) -> Iterator[tuple[str, list[Span], Array]]:
    """Yield a label, the axes and the values of each view of some fields on one grid."""
    grid = panels[0].shape
    firsts = corner or [0] * len(grid)
    spans = [
        Span(axis_name(i, len(grid), labels), firsts[i], firsts[i] + cells)
        for i, cells in enumerate(grid)
        if cells > 1
    ]
    if len(spans) < 3:
        yield "", spans, np.stack([panel.squeeze() for panel in panels])
        return
    for i, span in enumerate(spans[:planes]):
        middle = grid[i] // 2
        view = np.stack([panel.take(middle, axis=i) for panel in panels])
        yield f" at {span.axis}={span.first + middle}", spans[:i] + spans[i + 1 :], view


def plane_axes(along: Sequence[Span]) -> tuple[Axis, Axis]:
    """Return the horizontal and the vertical axis of a view."""
    *_, up, across = [("", 0, 1)] * 2 + [(f"{s.axis} [cells]", s.first, s.stop) for s in along]
    return across, up


def _curves(view: Array) -> dict[str, Any]:
    stride = math.ceil(view.shape[1] / MAX_POINTS)
    curves = [[float(f"{value:.7g}") for value in row] for row in view[:, ::stride]]
    return {"stride": stride, "curves": dict(zip(PANELS, curves, strict=True))}


def _images(view: Array, along: Sequence[Span]) -> dict[str, Any]:
    _, rows, columns = view.shape
    # Subsample instead of averaging, which would hide errors at the scale of the grid.
    small = view[:, :: math.ceil(rows / SIDE), :: math.ceil(columns / SIDE)].astype(np.float64)
    x, y = plane_axes(along)
    images = zip(PANELS, small, strict=True)
    return {"images": [encode_thumbnail(name, "", "", image, x=x, y=y) for name, image in images]}

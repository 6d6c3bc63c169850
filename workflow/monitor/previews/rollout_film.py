"""Encode the steps of one rollout as a journal event of bounded size, so that it can be played."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from workflow.data.types import Array
from workflow.monitor.previews.field_previews import MAX_POINTS, plane_axes, views_of
from workflow.monitor.thumbnails import encode_thumbnail

EVENT = "learner/rollout_film"  # `step` is the training step
VERSION = 1
MAX_FRAMES = 32
SIDE = 48  # pixels, at most


class RolloutFilm:
    """Collects the truth and the prediction of the first channel, or of its middle plane.

    Args:
        name: Of that channel.
        axes: The `Box.axes` of the grid, if they are known.
        corner: The first cell along each axis, if the fields are only a region of the grid.
    """

    def __init__(self, name: str, axes: Sequence[str] = (), corner: Sequence[int] = ()) -> None:
        self._name = name
        self._axes = axes
        self._corner = corner
        self._plane = ""
        self._frames: list[dict[str, Any]] = []
        self._has_ended = False

    def add(self, steps: int, truth: Array, prediction: Array) -> None:
        """Add fields (channels, *grid). The film ends when another rollout begins."""
        self._has_ended |= bool(self._frames) and steps <= self._frames[-1]["steps"]
        if self._has_ended or len(self._frames) == MAX_FRAMES or not 2 <= truth.ndim <= 4:
            return
        self._plane, along, views = next(
            views_of([truth[0], prediction[0]], self._axes, corner=self._corner, planes=1)
        )
        views = views.reshape(2, -1, views.shape[-1]) if along else views.reshape(2, 1, 1)
        _, rows, columns = views.shape
        side = SIDE if rows > 1 else MAX_POINTS
        small = views[:, :: math.ceil(rows / side), :: math.ceil(columns / side)].astype(np.float64)
        x, y = plane_axes(along)
        valid = ~np.isnan(small[0])
        mean = small[0][valid].mean() if valid.any() else 0.0
        small = np.where(valid, small, mean)
        images = [encode_thumbnail("", "", "", one, x=x, y=y) for one in small]
        is_finite = bool(np.isfinite(small[1]).all())
        self._frames.append({"steps": steps, "images": images, "finite": is_finite})

    def fields(self, label: str) -> dict[str, Any] | None:
        """Return those of the event, or None if there is no frame."""
        if not self._frames:
            return None
        name = self._name + self._plane
        return {"version": VERSION, "name": name, "label": label, "frames": self._frames}

"""Encode and decode the 8-bit preview images in the journal, a few kilobytes each."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from typing import Any

import numpy as np

from workflow.data.contract.cloud_columns import MOMENTA, CloudColumns
from workflow.data.types import Array
from workflow.monitor.run_stats import sanitise
from workflow.state.journal import number

EVENT = "physics/picture"  # `step` is the iteration that it shows
LEARNT = "learner/picture"  # `step` is the training step
MISSING = "physics/missing"  # `value` names an unavailable image or curve; `why` is the reason
SIDE = 96  # maximum side length [pixels]
MOMENTUM_BINS = 40
BLANK = 255  # in an image with `gaps`, the level of a pixel without a value

Axis = tuple[str, float, float]  # label with its unit, from, to


def encode_thumbnail(name: str, what: str, unit: str, values: Array, *, x: Axis, y: Axis) -> Any:
    """Encode an image as journal event fields.

    Args:
        name: Its chart on the page: "density", "field", "truth" or "model".
        what: The caption.
        unit: The unit of the values.
        values: Shape (y, x), bottom row first. Quantised to 256 levels between the finite minimum
            and maximum; non-finite values become the minimum.
        x: Label and limits of the horizontal axis.
        y: Label and limits of the vertical axis.
    """
    finite = values[np.isfinite(values)]
    low, high = (float(finite.min()), float(finite.max())) if finite.size else (0.0, 0.0)
    whole = np.where(np.isfinite(values), values, low)
    steps = np.rint((whole - low) * (255.0 / ((high - low) or 1.0))).astype(np.uint8)
    return {
        "name": name,
        "what": what,
        "unit": unit,
        "low": low,
        "high": high,
        "x": list(x),
        "y": list(y),
        "pixels": list(steps.shape),
        "base64": base64.b64encode(steps.tobytes()).decode(),
    }


def encode_with_gaps(
    name: str, what: str, unit: str, values: Array, *, x: Axis, y: Axis, high: float
) -> Any:
    """Like `encode_thumbnail`, but on a scale from 0 to `high` > 0, and with NaN left blank."""
    levels = np.where(np.isnan(values), BLANK, np.rint((values / high).clip(0, 1) * (BLANK - 1)))
    encoded = base64.b64encode(levels.astype(np.uint8).tobytes()).decode()
    fields = encode_thumbnail(name, what, unit, values, x=x, y=y)
    return {**fields, "low": 0.0, "high": high, "gaps": True, "base64": encoded}


def value_range(event: Mapping[str, Any], values: Array) -> tuple[float, float]:
    """Return the ends of the colour scale of an image, given its decoded values."""
    if event.get("gaps") is True:
        return number(event["low"]) or 0.0, number(event["high"]) or 0.0
    return float(values.min()), float(values.max())


def decode_thumbnail(event: Mapping[str, Any]) -> Array | None:
    """Return an image's (y, x) values to 1/255 of their range, or None if it is malformed."""
    try:
        rows, columns = (int(n) for n in event["pixels"])
        steps = np.frombuffer(base64.b64decode(event["base64"], validate=True), dtype=np.uint8)
        low, high = number(event["low"]), number(event["high"])
        if low is None or high is None or not 0 < rows * columns <= 1024**2:
            return None
        levels = steps.reshape(rows, columns)
        if event.get("gaps") is True:
            return np.where(levels == BLANK, np.nan, low + (high - low) / (BLANK - 1) * levels)
        return low + (high - low) / 255.0 * levels
    except KeyError, ValueError, TypeError, OverflowError:
        return None


def parse_axis(field: object) -> Axis:
    """Return an axis's label and limits, with defaults for malformed values."""
    label, low, high = field if isinstance(field, list) and len(field) == 3 else ("", 0.0, 1.0)
    first, last = number(low) or 0.0, number(high) or 0.0
    return sanitise(label, 40), first, last if last > first else first + 1.0


def axis_width(low: Array, high: Array) -> Array:
    """Return high - low, or for a constant some width on its own scale."""
    return np.where(high > low, high - low, np.where(high != 0, np.abs(high), 1.0))


def momentum_thumbnails(
    truth: Array,
    model: Array,
    *,
    window: str,
    way: str,
    shapes: bool = False,
    columns: CloudColumns = MOMENTA,
) -> list[Any]:
    """Return true and modelled histograms of two columns in percent per bin, on shared scales.

    Args:
        truth: Held-out particles, of shape (..., k) with k >= 2.
        model: The model's particles, in the same layout.
        window: Caption of the first image: the held-out window.
        way: Caption of the second: how the model produced its particles.
        shapes: Remove the mean and the spread of each true cloud (..., particles, k) from both.
        columns: Name the axes.
    """
    if truth.shape[-1] < 2:
        raise ValueError("a picture of the particles needs two columns")
    labels = [
        f"{columns.name(i)} [standard deviations]" if shapes else columns.label(i) for i in (0, 1)
    ]
    # The squares of values in SI units can leave the range of single precision.
    truth, model = truth.astype(np.float64), model.astype(np.float64)
    if shapes:
        mean, spread = truth.mean(axis=-2, keepdims=True), truth.std(axis=-2, keepdims=True)
        truth, model = ((cloud - mean) / np.where(spread, spread, 1) for cloud in (truth, model))
    points = [np.reshape(cloud[..., :2], (-1, 2)) for cloud in (truth, model)]
    ends = np.percentile(points[0], (0.5, 99.5), axis=0)  # (2, 2)
    margin = 0.25 * axis_width(*ends)
    (left, bottom), (right, top) = (ends + np.stack([-margin, margin])).tolist()
    shares = []
    for cloud in points:
        counts, _, _ = np.histogram2d(
            cloud[:, 1], cloud[:, 0], bins=MOMENTUM_BINS, range=[(bottom, top), (left, right)]
        )
        shares.append(100.0 * counts / max(1, len(cloud)))
    x, y = (labels[0], left, right), (labels[1], bottom, top)
    high = float(np.max(shares)) or 1.0
    return [
        encode_with_gaps(name, what, "% of particles", share, x=x, y=y, high=high)
        for name, what, share in zip(("truth", "model"), (window, way), shares, strict=True)
    ]

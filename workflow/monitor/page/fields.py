"""Update the charts of predicted fields from events, tolerating malformed values."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace

from workflow.monitor.page.charts import (
    Chart,
    ChartInfo,
    ImageChart,
    JsonObject,
    ProfileChart,
    parse_image,
)
from workflow.monitor.previews.field_previews import MAX_POINTS, PANELS
from workflow.monitor.run_stats import sanitise, step_of
from workflow.state.journal import Event, as_int, number

MAX_CHARTS = 36
MEANINGS = {
    "truth": "A sample of the newest validation window, in physical units.",
    "prediction": "The model's output for the same sample, on the same scale.",
    "error": "Prediction minus truth. The RMS is taken over the whole grid.",
}


def add_field(charts: dict[str, Chart], event: Event) -> Iterator[str]:
    """Add a preview, creating its charts if necessary. Yield the names of changed charts."""
    step, name = step_of(event), sanitise(event.get("name"), 60)
    full = sum(chart.startswith("fields/") for chart in charts) >= MAX_CHARTS
    if step is None or (full and _info(name, "error").name not in charts):
        return
    window, rms = (
        sanitise(event.get("label") or event.get("window"), 200),
        number(event.get("value")),
    )
    if rms is not None and math.isfinite(rms):
        captions = {"truth": window, "prediction": window, "error": f"RMS {rms:.3g}"}
    else:
        captions = {"truth": window, "prediction": "NOT FINITE", "error": "NOT FINITE"}
    add = _add_images if "images" in event else _add_curves
    yield from add(charts, event, name, step, captions)


def shared_scale(images: Sequence[JsonObject]) -> list[float]:
    """Return a colour scale for all of them, which is centred on zero if the first spans that."""
    low, high = min(image["low"] for image in images), max(image["high"] for image in images)
    centre = 0.0 if images[0]["low"] < 0 < images[0]["high"] else (low + high) / 2
    half = max(high - centre, centre - low) or 1.0
    return [centre - half, centre + half]


def _add_images(
    charts: dict[str, Chart], event: Event, name: str, step: int, captions: dict[str, str]
) -> Iterator[str]:
    given = event["images"] if isinstance(event["images"], list) else []
    images = [image for image in map(parse_image, given) if image is not None]
    if len(images) != len(PANELS):
        return
    low, high = shared_scale(images[:2])
    half = (high - low) / 2
    for panel, image in zip(PANELS, images, strict=True):
        about = _info(name, panel)
        chart = charts.setdefault(about.name, ImageChart(about))
        if isinstance(chart, ImageChart):
            scale = [-half, half] if panel == "error" else [low, high]
            chart.put(step, {**image, "what": captions[panel], "panel": panel, "scale": scale})
            yield about.name


def _add_curves(
    charts: dict[str, Chart], event: Event, name: str, step: int, captions: dict[str, str]
) -> Iterator[str]:
    given, stride = event.get("curves"), as_int(event.get("stride")) or 1
    if not isinstance(given, dict) or not all(isinstance(given.get(p), list) for p in PANELS):
        return
    for panel, curves in (("prediction", PANELS[:2]), ("error", PANELS[2:])):
        about = replace(_info(name, panel), x="cell")
        chart = charts.setdefault(about.name, ProfileChart(about))
        if isinstance(chart, ProfileChart):
            chart.caption = f"{captions[panel]}, step {step}"
            chart.lines = {curve: _finite_points(given[curve], stride) for curve in curves}
            yield about.name


def _finite_points(values: list[object], stride: int) -> tuple[list[float], list[float]]:
    numbers = enumerate(map(number, values[:MAX_POINTS]))
    points = {float(i * stride): y for i, y in numbers if y is not None and math.isfinite(y)}
    return list(points), list(points.values())


def _info(name: str, panel: str) -> ChartInfo:
    return ChartInfo(
        name=f"fields/{name} {panel}",
        title=f"{name}: {panel}",
        unit="",
        x="step",
        meaning=MEANINGS[panel],
        nothing="No value is finite.",
    )

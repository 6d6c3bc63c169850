"""Update the charts that play a rollout from events, tolerating malformed values."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from workflow.monitor.page.charts import Chart, ChartInfo, JsonObject, parse_image
from workflow.monitor.page.fields import shared_scale
from workflow.monitor.previews.rollout_film import MAX_FRAMES
from workflow.monitor.run_stats import sanitise, step_of
from workflow.monitor.thumbnails import decode_thumbnail
from workflow.state.journal import Event, as_int

PANELS = ("truth", "prediction")
MEANINGS = {
    "truth": "The simulation, from a held-out state on.",
    "prediction": "The model, which is fed its own output from the same state on.",
}


class FilmChart(Chart):
    """Shows the latest of its `frames` up to the end of the asked range of model steps."""

    def __init__(self, about: ChartInfo) -> None:
        super().__init__(about)
        self.frames: dict[int, JsonObject] = {}

    def drawn(self, low: float, high: float, *, width: int, mean: int) -> JsonObject:
        steps = max((steps for steps in self.frames if steps <= high), default=min(self.frames))
        data = {**vars(self.about), "curves": [], "left_out": 0, "frames": [*self.frames]}
        return data | self.frames[steps]


def add_film(charts: dict[str, Chart], event: Event) -> Iterator[str]:
    """Replace the charts of the rollout, and yield their names."""
    frames = _parse_frames(event.get("frames"))
    if not frames:
        return
    name = sanitise(event.get("name"), 60)
    origin = f"{sanitise(event.get('label'), 200)}; weights of step {step_of(event)}"
    scale = shared_scale([truth for truth, _ in frames.values()])
    if next(iter(frames.values()))[0]["pixels"][0] == 1:
        chart = FilmChart(_info("prediction", f"{name}: rollout", "cell"))
        for steps, pair in frames.items():
            curves = [_curve(panel, image) for panel, image in zip(PANELS, pair, strict=True)]
            caption = ", ".join(filter(None, [origin, pair[1]["what"]]))
            chart.frames[steps] = {"curves": curves, "caption": caption, "range": scale}
        charts[chart.about.name] = chart
        yield chart.about.name
        return
    for place, panel in enumerate(PANELS):
        chart = FilmChart(_info(panel, f"{name}: {panel}", "horizon"))
        for steps, pair in frames.items():
            what = pair[place]["what"] or ("" if place else origin)
            shown = {"what": what, "at": steps, "panel": panel, "scale": scale}
            chart.frames[steps] = {"picture": pair[place] | shown}
        charts[chart.about.name] = chart
        yield chart.about.name


def _parse_frames(given: object) -> dict[int, list[JsonObject]]:
    """Return the truth and the prediction by model step."""
    frames = {}
    for frame in given[:MAX_FRAMES] if isinstance(given, list) else ():
        if not (isinstance(frame, Mapping) and isinstance(frame.get("images"), list)):
            continue
        steps = as_int(frame.get("steps"))
        pair = [image for image in map(parse_image, frame["images"]) if image is not None]
        if steps is not None and len(pair) == len(PANELS):
            pair[1]["what"] = "NOT FINITE" if frame.get("finite") is False else ""
            frames[steps] = pair
    return dict(sorted(frames.items()))


def _curve(name: str, image: Mapping[str, Any]) -> JsonObject:
    values = decode_thumbnail(image)
    assert values is not None
    _, first, last = image["x"]
    x = np.linspace(first, last, values.shape[1], endpoint=False)
    return {"name": name, "x": x.tolist(), "y": values[0].tolist(), "not_finite": 0}


def _info(panel: str, title: str, x: str) -> ChartInfo:
    nothing = "No value is finite."
    return ChartInfo(
        name=f"rollout/{panel}", title=title, unit="", x=x, meaning=MEANINGS[panel], nothing=nothing
    )

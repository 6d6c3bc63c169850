"""Chart types of the page, and helpers that extract numbers from untrusted events."""

from __future__ import annotations

import csv
import io
import math
from bisect import bisect
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from workflow.monitor.csv_files import format_cell
from workflow.monitor.curve import BoundedCurve
from workflow.monitor.run_stats import numbers, sanitise
from workflow.monitor.step_loss import Terms, TrainingScale, micro_batch_of, step_loss
from workflow.monitor.thumbnails import decode_thumbnail, parse_axis, value_range
from workflow.state.journal import Event, number

CURVES = 16  # per chart; more would be indistinguishable
LOSS_POINTS = 2**22  # stored per loss curve: 64 MiB
OTHER_POINTS = 2**17  # stored per other curve
SPANS = 2000  # total bars in a timeline chart
WIDEST = 4000  # pixels
ALL = 2**40  # a width in pixels that disables downsampling
PICTURES = 64  # images kept per chart
RATE_OVER = 10  # intervals that a rate is averaged over
SHORTEST_S = 0.1  # of these, because events come in bursts
LOSSES = ("learning/", "forgetting/", "rollout/", "callbacks/", "ensemble/error ")
LEARNING_RATE = "learning/learning rate"

JsonObject = dict[str, Any]  # as it is sent to the browser
UNITS_OF_X = {
    "time": "unix time [s]", "step": "training step", "iteration": "iteration",
    "age": "age [iterations]", "cell": "cell", "horizon": "horizon [model steps]",
    "elapsed": "elapsed time [s]", "samples": "samples drawn",
}  # fmt: skip


@dataclass(frozen=True, kw_only=True)
class ChartInfo:
    """A chart's labels and axes. `name` has the form "panel/chart"."""

    name: str
    title: str
    unit: str
    meaning: str
    nothing: str  # placeholder text for an empty chart
    x: str = "time"  # a key of `UNITS_OF_X`, or a parameter
    log: bool = False  # always logarithmic; for losses, see `spans_decades`
    counts: bool = False  # whole numbers, which hold until the next point
    definition: str = ""  # of a term in the title; always visible, unlike `meaning`


class Chart:
    """Curves on shared axes. `changed` is the event count at the last change."""

    def __init__(self, about: ChartInfo) -> None:
        self.about = about
        self.curves: dict[str, BoundedCurve] = {}
        self.lines: dict[str, tuple[list[float], list[float]]] = {}  # overlays, not downsampled
        self.left_out: set[str] = set()
        self.changed = 0
        self.best: int | None = None  # the step of the best checkpoint, which is marked
        self.interruptions: list[tuple[float, str]] = []  # the x and the label of other marks
        self.changes: Sequence[tuple[float, str]] = ()  # see `RunOverview`
        self.caption = ""
        self.training_scale = TrainingScale()
        self._breaks: deque[float] = deque(maxlen=100)  # x at which a dead run was resumed

    def interrupt(self, x: float) -> None:
        """Insert a gap at `x` if the axis is time."""
        if self.about.x == "time":
            self._breaks.append(x)

    def add(self, curve: str, x: float, y: float) -> None:
        """Append a point. Curves beyond the first `CURVES` are counted but not stored."""
        series = self.curves.get(curve)
        if series is None:
            if len(self.curves) >= CURVES:
                if len(self.left_out) < 1000:
                    self.left_out.add(curve)
                return
            limit = LOSS_POINTS if self.about.name.startswith(LOSSES) else OTHER_POINTS
            series = self.curves[curve] = BoundedCurve(limit)
        if x <= series.newest:
            if self.about.x == "iteration":
                return  # an iteration recomputed after a resume or restart
            x = series.newest  # drawing needs non-decreasing x
        series.add(x, y)

    def drawn(self, low: float, high: float, *, width: int, mean: int) -> JsonObject:
        """Return the data that the browser draws for x from `low` to `high`.

        The curves are smoothed over a distance of `mean` in x.
        """
        curves = []
        for name, series in self.curves.items():
            points = round(mean / max(1.0, series.spacing()))  # a validation is not at every step
            few = max(1, min(points, len(series) // 10))  # or a short curve would be flat
            x, y = series.thinned(low, high, width=width, mean=few)
            latest = series.last
            if name == "training":
                y = self.training_scale.apply(x, y).tolist()
                latest = self.training_scale.at(series.newest, latest)
            if width <= WIDEST:
                y = [float(f"{value:.6g}") for value in y]  # enough precision for a screen
            x, y = self._with_gaps(x, y)
            facts = {"not_finite": series.not_finite, "latest": latest}
            curves.append({"name": name, "x": x, "y": y, **facts})
        for name, (x, y) in self.lines.items():
            curves.append({"name": name, "x": x, "y": y, "not_finite": 0, "line": True})
        return {
            **vars(self.about),
            "curves": curves,
            "left_out": len(self.left_out),
            "decades": spans_decades(self.about.name, curves),
            "best": self.best,
            "interruptions": self.interruptions,
            "changes": self.changes,
            "caption": self.caption,
            "constant": self._is_constant(),
        }

    def _is_constant(self) -> bool:
        """Return whether one number per curve says all that the chart would show."""
        if self.lines or self.left_out or not self.curves:
            return False
        return all(curve.is_constant() for curve in self.curves.values())

    def _with_gaps(self, x: list[float], y: list[Any]) -> tuple[list[float], list[Any]]:
        for gap in self._breaks:
            place = bisect(x, gap)
            if 0 < place < len(x):
                x, y = [*x[:place], gap, *x[place:]], [*y[:place], None, *y[place:]]
        return x, y


def spans_decades(chart: str, curves: Sequence[JsonObject]) -> bool:
    """Return whether a chart shows losses that are all positive and span more than a decade."""
    if not chart.startswith(LOSSES) or chart == LEARNING_RATE:
        return False
    values = [y for curve in curves for y in curve["y"] if y is not None]
    return bool(values) and 0 < 10 * min(values) < max(values)


def to_csv(data: JsonObject, low: float = -math.inf, high: float = math.inf) -> str:
    """Format the result of `Chart.drawn`, with a row per pixel, or per point with x in a range."""
    if "frames" in data:  # the range has chosen one of them
        low, high = -math.inf, math.inf
    text = io.StringIO()
    lines = csv.writer(text)
    if "picture" in data:
        picture = data["picture"]
        (across, left, right), (up, bottom, top) = picture["x"], picture["y"]
        lines.writerow(map(format_cell, [data["x"], across, up, _heading(data, picture["unit"])]))
        values = decode_thumbnail(picture)
        assert values is not None
        rows, columns = values.shape
        for (row, column), value in np.ndenumerate(values):
            if math.isnan(value):
                continue
            x = left + (column + 0.5) / columns * (right - left)
            y = bottom + (row + 0.5) / rows * (top - bottom)
            lines.writerow([picture["at"], f"{x:.6g}", f"{y:.6g}", f"{value:.6g}"])
        return text.getvalue()
    across = UNITS_OF_X.get(data["x"], data["x"])
    lines.writerow(map(format_cell, ["curve", across, _heading(data, data["unit"])]))
    for curve in data["curves"]:
        for x, y in zip(curve["x"], curve["y"], strict=True):
            if y is not None and low <= x <= high:
                lines.writerow([format_cell(curve["name"]), x, y])
    return text.getvalue()


def _heading(data: JsonObject, unit: str) -> str:
    return f"{data['title']} [{unit}]" if unit else str(data["title"])


class TimelineChart(Chart):
    """Membership over time: one lane per member, with a bar from joining to leaving."""

    def __init__(self, about: ChartInfo) -> None:
        super().__init__(about)
        self._spans: dict[str, deque[list[float | None]]] = {}
        self.now = 0.0

    def come(self, who: str, t: float) -> None:
        if who in self._spans or len(self._spans) < CURVES:
            spans = self._spans.setdefault(who, deque(maxlen=SPANS // CURVES))
            if not spans or spans[-1][1] is not None:
                spans.append([t, None])
        elif len(self.left_out) < 1000:
            self.left_out.add(who)

    def go(self, who: str, t: float) -> None:
        if self._spans.get(who) and self._spans[who][-1][1] is None:
            self._spans[who][-1][1] = t

    def all_go(self, t: float) -> None:
        for who in self._spans:
            self.go(who, t)

    def drawn(self, low: float, high: float, *, width: int, mean: int) -> JsonObject:
        curves = []
        for lane, (who, spans) in enumerate(sorted(self._spans.items(), reverse=True)):
            x: list[float | None] = []
            y: list[float | None] = []
            for begin, end in spans:
                last = self.now if end is None else end
                x += [begin, last, last + 1e-3]
                y += [lane, lane, None]  # a gap behind every bar
            curves.append({"name": who, "x": x[:-1], "y": y[:-1], "not_finite": 0})
        lanes = sorted(self._spans, reverse=True)
        return {
            **vars(self.about),
            "curves": curves,
            "left_out": len(self.left_out),
            "lanes": lanes,
        }


class EventChart(Chart):
    """Events over time: one lane per kind, with a mark per event."""

    def interrupt(self, x: float) -> None:
        """Do nothing, since marks are not connected by lines."""

    def drawn(self, low: float, high: float, *, width: int, mean: int) -> JsonObject:
        data = super().drawn(low, high, width=width, mean=1)
        for lane, curve in enumerate(data["curves"]):
            curve["y"] = [lane] * len(curve["x"])
        return {**data, "lanes": list(self.curves), "marks": True, "constant": False}


class HistogramChart(Chart):
    """Current histograms, stored in `lines` with one bar per x."""

    def drawn(self, low: float, high: float, *, width: int, mean: int) -> JsonObject:
        return {**super().drawn(low, high, width=width, mean=1), "bars": True}


class ProfileChart(Chart):
    """The current values of a 1-D field or of a rollout's error, stored in `lines`."""

    def drawn(self, low: float, high: float, *, width: int, mean: int) -> JsonObject:
        data = super().drawn(low, high, width=width, mean=1)
        curves = [{**curve, "line": False} for curve in data["curves"]]
        return {**data, "curves": curves}


class ScatterChart(ProfileChart):
    """Separate points, such as one for each ensemble member, stored in `lines`."""

    def drawn(self, low: float, high: float, *, width: int, mean: int) -> JsonObject:
        return {**super().drawn(low, high, width=width, mean=1), "marks": True, "scatter": True}


class ImageChart(Chart):
    """Images indexed by x. Shows the latest one up to the end of the zoomed range."""

    def __init__(self, about: ChartInfo) -> None:
        super().__init__(about)
        self._kept: deque[JsonObject] = deque()

    def put(self, x: float, picture: JsonObject) -> None:
        """Store an image. When full, evict the one whose neighbours are closest together."""
        if self._kept and x < self._kept[-1]["at"]:
            self._kept.clear()  # a new process started over
        self._kept.append({**picture, "at": x})
        if len(self._kept) > PICTURES:
            at = [kept["at"] for kept in self._kept]
            apart = [after - before for before, after in zip(at, at[2:], strict=False)]
            del self._kept[1 + apart.index(min(apart))]

    def drawn(self, low: float, high: float, *, width: int, mean: int) -> JsonObject:
        shown = [kept for kept in self._kept if kept["at"] <= high] or [*self._kept][:1]
        data = {**vars(self.about), "curves": [], "left_out": 0}
        return {**data, "picture": shown[-1]} if shown else data


class Slope:
    """The slope dy/dx over the last few points, such as a rate. Its x is in seconds."""

    def __init__(self) -> None:
        self._points: deque[tuple[float, float]] = deque(maxlen=RATE_OVER + 1)

    def at(self, x: float, y: float) -> float | None:
        """Add a point and return the slope, or None if x has hardly advanced."""
        points = self._points
        if points:
            last_x, last_y = points[-1]
            if x < last_x or y < last_y:
                points.clear()  # a new process reset the counter
        if not points or x - points[-1][0] >= SHORTEST_S:
            points.append((x, y))
        x0, y0 = points[0]
        return (y - y0) / (x - x0) if len(points) > 1 else None


class StepMeans:
    """Means over the micro-batches of a training step, term by term."""

    def __init__(self) -> None:
        self.step: int | None = None
        self._reports: dict[str, list[Terms]] = {}

    def add(self, event: Event) -> None:
        """Take a `learner/loss` event."""
        self._reports.setdefault(micro_batch_of(event), []).append(losses(event))

    def take(self) -> dict[str, float]:
        """Return the means and reset them."""
        reports, self._reports = self._reports, {}
        return step_loss(reports.values())


def parse_image(event: Any) -> JsonObject | None:
    """Return a thumbnail in the form that `ImageChart` stores, or None if it is malformed."""
    pixels = decode_thumbnail(event)
    if pixels is None:
        return None
    low, high = value_range(event, pixels)
    return {
        **{name: sanitise(event.get(name) or "", 80) for name in ("what", "unit")},
        **{axis: list(parse_axis(event.get(axis))) for axis in "xy"},
        "low": low,
        "high": high,
        "gaps": event.get("gaps") is True,
        "pixels": list(pixels.shape),
        "base64": event["base64"],
    }


def losses(event: Event) -> dict[str, float]:
    """Return the loss terms of an event, including `total`."""
    terms = numbers(event.get("terms"))
    if "total" in terms:
        return terms
    total = number(event.get("value"))
    return terms if total is None else {"total": total, **terms}


def degrees(cosines: Mapping[str, float]) -> dict[str, float]:
    """Convert the finite cosines to angles in degrees."""
    return {
        name: math.degrees(math.acos(min(1.0, max(-1.0, cosine))))
        for name, cosine in cosines.items()
        if math.isfinite(cosine)
    }

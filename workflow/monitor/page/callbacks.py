"""Update the charts of what a run's callbacks return, tolerating malformed values."""

from __future__ import annotations

import base64
from collections.abc import Iterator
from pathlib import Path

from workflow.monitor.page.charts import Chart, ChartInfo, ImageChart, JsonObject
from workflow.monitor.run_stats import numbers, sanitise, step_of
from workflow.state.images import find_image
from workflow.state.journal import Event

NUMBER = "callbacks/number "  # start of the charts' names
FIGURE = "callbacks/figure "
MAX_CHARTS = 32  # of each kind


class FigureChart(ImageChart):
    """PNG files in the run folder. Only the one on display is read."""

    def __init__(self, about: ChartInfo, folder: Path) -> None:
        super().__init__(about)
        self._folder = folder

    def drawn(self, low: float, high: float, *, width: int, mean: int) -> JsonObject:
        data = super().drawn(low, high, width=width, mean=mean)
        shown = data.pop("picture", {})
        path = find_image(self._folder, shown.get("file"))
        if path is not None:
            data["png"] = base64.b64encode(path.read_bytes()).decode()
            data["caption"] = f"step {shown['at']}"
        return data


def add_numbers(charts: dict[str, Chart], event: Event) -> Iterator[str]:
    """Extend one chart per number, and yield their names."""
    step = step_of(event)
    for name, value in numbers(event.get("terms")).items():
        if step is not None and _has_room(charts, NUMBER, name):
            charts.setdefault(NUMBER + name, Chart(_info(NUMBER, name))).add(name, step, value)
            yield NUMBER + name


def add_figure(charts: dict[str, Chart], event: Event, folder: Path) -> Iterator[str]:
    """Add an image to the chart of its name, and yield that."""
    step = step_of(event)
    name = sanitise(event.get("name"), 60)
    if step is not None and _has_room(charts, FIGURE, name):
        chart = charts.setdefault(FIGURE + name, FigureChart(_info(FIGURE, name), folder))
        assert isinstance(chart, FigureChart)
        chart.put(step, {"file": sanitise(event.get("file"), 120)})
        yield FIGURE + name


def _has_room(charts: dict[str, Chart], kind: str, name: str) -> bool:
    return kind + name in charts or sum(chart.startswith(kind) for chart in charts) < MAX_CHARTS


def _info(kind: str, name: str) -> ChartInfo:
    return ChartInfo(
        name=kind + name,
        title=name,
        unit="",
        x="step",
        meaning="Returned by one of the config's callbacks, for the validation samples.",
        nothing="No value is finite.",
    )

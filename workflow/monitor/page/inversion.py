"""Update the charts of a spectrum and its particles from events, tolerating malformed values."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace

from workflow.monitor.page.charts import Chart, ChartInfo, ProfileChart, ScatterChart
from workflow.monitor.previews.field_previews import MAX_POINTS
from workflow.monitor.run_stats import sanitise, step_of
from workflow.state.journal import Event, number

MAX_CURVES = 8
SPECTRA = ChartInfo(
    name="inversion/spectra",
    title="Radiation",
    unit="",
    x="frequency index",
    meaning="The spectra of one held-out box, from which the model infers its particles.",
    nothing="No value is finite.",
)
PARTICLES = ChartInfo(
    name="inversion/particles",
    title="True and inferred particles",
    unit="% per bin",
    log=True,
    meaning="The particles of that box, and separate draws of the model. Of the previewed boxes, "
    "it has the widest distribution.",
    nothing="No value is finite.",
)


def add_inversion(charts: dict[str, Chart], event: Event) -> Iterator[str]:
    """Replace both charts, and yield their names."""
    particles = replace(PARTICLES, x=sanitise(event.get("column"), 60))
    spectra = replace(SPECTRA, x=sanitise(event.get("x", SPECTRA.x), 60))
    if "unit" in event:
        spectra = replace(spectra, unit=sanitise(event["unit"], 60), log=True)
    for chart, key in ((ProfileChart(spectra), "spectra"), (ScatterChart(particles), "shares")):
        curves = event.get(key)
        if not isinstance(curves, dict):
            continue
        above = 0 if chart.about.log else -math.inf  # an empty bin has no mark
        shown = [*curves.items()][:MAX_CURVES]
        chart.lines = {sanitise(name, 60): _finite_points(curve, above) for name, curve in shown}
        chart.caption = f"{sanitise(event.get('label'), 200)}, step {step_of(event)}"
        charts[chart.about.name] = chart
        yield chart.about.name


def _finite_points(curve: object, above: float) -> tuple[list[float], list[float]]:
    if not (isinstance(curve, list) and [*map(type, curve)] == [list, list]):
        return [], []
    pairs = zip(map(number, curve[0][:MAX_POINTS]), map(number, curve[1]), strict=False)
    numbers = ((x, y) for x, y in pairs if x is not None and y is not None)
    points = {x: y for x, y in numbers if math.isfinite(x) and above < y < math.inf}
    return [*points], [*points.values()]

"""Update the charts of the error against each parameter, tolerating malformed values."""

from __future__ import annotations

import math
from collections.abc import Iterator

from workflow.monitor.page.charts import Chart, ChartInfo, ScatterChart
from workflow.monitor.run_stats import numbers, sanitise, step_of
from workflow.scoring.member_scores import varied_parameters
from workflow.state.journal import Event

PREFIX = "ensemble/error "
MAX_CHARTS = 16


def add_errors(charts: dict[str, Chart], event: Event) -> Iterator[str]:
    """Replace the points by those of an event. Yield the names of changed charts."""
    given = event["members"] if isinstance(event.get("members"), list) else []
    rows = (row for row in given if isinstance(row, dict))
    members = [(numbers(row.get("parameters")), numbers(row.get("errors"))) for row in rows]
    for name in varied_parameters(parameters for parameters, _ in members):
        if PREFIX + name not in charts and sum(c.startswith(PREFIX) for c in charts) >= MAX_CHARTS:
            continue
        about = ChartInfo(
            name=PREFIX + name,
            title=f"Error against {name}",
            unit=sanitise(event.get("metric"), 60),
            x=f"parameter {name}",
            meaning="Each point is the mean error of one member of the validation set.",
            nothing="No value is finite.",
        )
        chart = charts[about.name] = ScatterChart(about)
        chart.caption = f"{len(members)} members, step {step_of(event)}"
        placed = [(own[name], e) for own, e in members if math.isfinite(own.get(name, math.nan))]
        x = -math.inf
        for value, errors in sorted(placed, key=lambda member: member[0]):
            x = max(value, math.nextafter(x, math.inf))  # a curve has one point for each x
            for curve in (curve for curve, error in errors.items() if math.isfinite(error)):
                xs, ys = chart.lines.setdefault(curve, ([], []))
                xs.append(x)
                ys.append(errors[curve])
        yield about.name

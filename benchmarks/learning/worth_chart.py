"""Draw error against time from the result of `billow bench worth --json`.

python -m benchmarks.learning.worth_chart RESULTS.json CHART.png
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from itertools import batched
from pathlib import Path
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.learning.worth import AHEAD, Point

TITLES = {
    "gas": "Explicit solver, compiled",
    "vortices": "Explicit solver, spectral",
    "mixture": "Implicit solver (FiPy)",
}


def points_of(rows: Sequence[Mapping[str, Any]], flow: str) -> Iterator[Point]:
    """Invert `worth.compare`. A method recurs for each of its peers."""
    for error, time in batched(rows, 2, strict=True):
        name, _, model = error["case"].partition(": ")
        if name == flow:
            yield Point(model, error["billow"], time["billow"])
            yield Point(error["peer"], error["peer_value"], time["peer_value"])


def draw_flow(panel: Axes, points: set[Point]) -> None:
    for kind, label, style in (
        ("solver on ", "Solver, by cells", {"color": "0.35", "marker": "s"}),
        ("model, ", "Model", {"color": "tab:blue", "marker": "o"}),
    ):
        own = sorted((p for p in points if p.method.startswith(kind)), key=lambda p: p.time_us)
        panel.plot([p.time_us for p in own], [p.error for p in own], label=label, **style)
        for point in own:
            name = point.method.removeprefix(kind).removeprefix("--")
            place = (point.time_us, point.error)
            offset = (-18, -14) if name == "stride 1" else (4, 5)
            panel.annotate(name, place, offset, textcoords="offset points", color=style["color"])
    panel.set(xscale="log", xlabel="µs per cell and output")
    panel.margins(x=0.25, y=0.12)
    panel.grid(alpha=0.25)


def draw(rows: Sequence[Mapping[str, Any]], picture: Path) -> None:
    """Save one panel for each flow of the result."""
    flows = {flow: points for flow in TITLES if (points := set(points_of(rows, flow)))}
    figure = Figure(figsize=(3.6 * len(flows), 3.2), layout="constrained")
    panels = figure.subplots(1, len(flows), squeeze=False)[0]
    for panel, (flow, points) in zip(panels, flows.items(), strict=True):
        draw_flow(panel, points)
        panel.set_title(TITLES[flow])
    panels[0].set_ylabel(f"Error after {AHEAD} outputs (VRMSE)")
    panels[0].legend()
    figure.savefig(picture, dpi=100)


if __name__ == "__main__":
    draw(json.loads(Path(sys.argv[1]).read_text())["rows"], Path(sys.argv[2]))

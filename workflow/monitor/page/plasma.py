"""Update the plasma and replay-age charts from events, tolerating malformed values."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import numpy as np

from workflow.data.types import Array
from workflow.monitor.page.charts import Chart, ImageChart, parse_image
from workflow.monitor.run_stats import format_growth_rate, numbers, sanitise, step_of
from workflow.state.journal import Event, as_int, number

PHASES = ("first quarter", "second quarter", "third quarter", "newest quarter")
WAVES = 8

Charts = Mapping[str, Chart]


def add_fields(charts: Charts, event: Event) -> Iterator[str]:
    """Add energies, mode amplitudes and the growth fit. Yield the names of changed charts."""
    step = step_of(event)
    if step is None:
        return
    for curve, value in numbers(event.get("terms")).items():
        charts["physics/energy"].add(curve, step, value)
        yield "physics/energy"
    waves = event.get("waves_T")
    for i, wave in enumerate(waves[:WAVES] if isinstance(waves, list) else (), start=1):
        amplitude = number(wave)
        if amplitude is not None:
            charts["physics/waves"].add(f"wave {i}", step, amplitude)
            yield "physics/waves"
    growth = event.get("growth")
    if isinstance(growth, dict):
        steps, ends = _pair(growth.get("steps")), _pair(growth.get("line_T"))
        if steps and ends:
            mode = as_int(growth.get("mode"))
            which = f" wave {mode}" if mode is not None and mode > WAVES else ""  # has no curve
            charts["physics/waves"].lines = {
                f"fitted{which}: {format_growth_rate(growth)}": (steps, ends)
            }


def add_image(charts: Charts, event: Event) -> Iterator[str]:
    """Add a valid image to its chart and yield the chart's name."""
    chart, step = charts.get(f"physics/{event.get('name')}"), step_of(event)
    image = parse_image(event)
    if isinstance(chart, ImageChart) and step is not None and image is not None:
        chart.put(step, image)
        yield chart.about.name


def note_missing(charts: Charts, event: Event) -> Iterator[str]:
    """Set a chart's placeholder to the reason it is unavailable, and yield its name."""
    chart = charts.get(f"physics/{event.get('value')}")
    if chart is not None:
        chart.about = replace(chart.about, nothing=f"{sanitise(event.get('why', '?'))}.")
        yield chart.about.name


class ReplayAges:
    """The distribution of replay samples over simulation time, summed over shards."""

    def __init__(self) -> None:
        self._parts: dict[int, tuple[int, dict[str, list[int]]]] = {}  # width, counts
        self._first: float | None = None  # earliest iteration that produced samples

    def came(self, iteration: float) -> None:
        """Record that an iteration produced samples."""
        self._first = iteration if self._first is None else min(self._first, iteration)

    def take(self, charts: Charts, event: Event, t: float) -> Iterator[str]:
        part, width = as_int(event.get("part")), as_int(event.get("width"))
        if part is None or width is None or width < 1 or len(self._parts) > 1000:
            return
        self._parts[part] = (
            width,
            {
                buffer: [max(0, as_int(n) or 0) for n in counts][:256]
                for buffer in ("now", "reservoir")
                if isinstance(counts := event.get(buffer), list)
            },
        )
        widest = max(width for width, _ in self._parts.values())
        held = {buffer: self._sum(buffer, widest) for buffer in ("reservoir", "now")}
        bins = max(map(len, held.values()))
        total = np.zeros(bins)
        bars = {}
        for buffer, counts in held.items():
            total[: len(counts)] += counts
            age = widest * np.arange(bins - 1, bins - 1 - len(counts), -1)
            name = "recent" if buffer == "now" else buffer
            there = counts.nonzero()[0]
            if len(there):  # newest first, omitting empty bins before the oldest sample
                ours = slice(int(there[0]), None)
                bars[name] = age[ours][::-1].tolist(), counts[ours][::-1].tolist()
        if not total.any():
            return
        charts["replay/ages"].lines = bars
        yield "replay/ages"
        for phase, share in zip(PHASES, self._shares(total, widest), strict=True):
            charts["replay/phases"].add(phase, t, share)
        yield "replay/phases"

    def _sum(self, buffer: str, widest: float) -> Array:
        """Sum the counts of all shards in bins of width `widest`."""
        total = np.zeros(256)
        for width, held in self._parts.values():
            counts = held.get(buffer, [])
            np.add.at(total, (np.arange(len(counts)) * width / widest).astype(int), counts)
        return total[: 1 + int(np.max(np.flatnonzero(total), initial=-1))]

    def _shares(self, total: Array, width: float) -> Sequence[float]:
        """Return the percentage of samples from each quarter of the simulation so far."""
        begin = min(self._first or 0.0, width * int(np.argmax(total > 0)) + width)
        edges = np.linspace(begin, width * len(total), len(PHASES) + 1)
        summed = np.concatenate([[0.0], np.cumsum(total)])
        below = np.interp(edges, width * np.arange(len(summed)), summed)
        below[0] = 0.0
        shares: list[float] = (100.0 * np.diff(below) / summed[-1]).tolist()
        return shares


def _pair(field: object) -> list[float]:
    """Parse a list of two numbers; return [] for anything else."""
    found = [number(value) for value in field] if isinstance(field, list) else []
    known = [value for value in found if value is not None]
    return known if len(known) == len(found) == 2 else []

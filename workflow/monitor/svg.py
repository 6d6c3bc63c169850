"""Self-contained SVG line charts without scripts, fonts or external files.

Long curves are reduced to the minimum and maximum of each pixel column. `STYLE` defines the colour
classes `c0` to `c7` for light and dark themes.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from html import escape

import numpy as np

from workflow.data.types import Array

WIDTH, HEIGHT = 860, 300  # [pixels]
LEFT, RIGHT, TOP, BOTTOM = 96, 40, 10, 44  # margins
COLOURS = 8
MOST_LINES = 16
STYLE = """
svg { width: 100%; height: auto; font: 12px system-ui, sans-serif; }
svg text { fill: currentColor; }
svg polyline { fill: none; stroke: var(--c); stroke-width: 1.4; stroke-linejoin: round; }
svg circle { fill: var(--c); }
svg .grid { stroke: currentColor; opacity: .15; }
svg .mark { stroke: #d55e00; stroke-width: 1.5; stroke-dasharray: 3 3; }
.key { margin-right: 1.2em; display: inline-block; overflow-wrap: anywhere; }
.key::before { content: ""; display: inline-block; width: 1.1em; height: .25em;
  margin-right: .4em; vertical-align: middle; background: var(--c); }
.c0 { --c: #0072b2 } .c1 { --c: #d55e00 } .c2 { --c: #009e73 } .c3 { --c: #b65f94 }
.c4 { --c: #b07d00 } .c5 { --c: #3d8fc4 } .c6 { --c: #6a5acd } .c7 { --c: #808080 }
@media (prefers-color-scheme: dark) {
  .c0 { --c: #56b4e9 } .c1 { --c: #ff9d5c } .c2 { --c: #2fd3a3 } .c3 { --c: #e79ac8 }
  .c4 { --c: #f0e442 } .c5 { --c: #8fd0ff } .c6 { --c: #b3a7ff } .c7 { --c: #b0b0b0 }
}
"""


@dataclass(frozen=True, kw_only=True)
class Line:
    """A named curve. `x` and `y` have shape (n,), with `x` ascending."""

    name: str
    x: Array
    y: Array


@dataclass(frozen=True)
class AxisScale:
    """A linear or logarithmic mapping from values to pixels."""

    low: float
    high: float
    start: float  # [pixels] where `low` is
    end: float
    log: bool = False

    def __call__(self, values: Array) -> Array:
        low, high = self._of(np.array([self.low, self.high]))
        share = (self._of(np.asarray(values, dtype=np.float64)) - low) / ((high - low) or 1.0)
        return np.asarray(self.start + share * (self.end - self.start))

    def _of(self, values: Array) -> Array:
        return np.log10(values) if self.log else values

    def ticks(self) -> list[float]:
        """Return round tick values within the axis range."""
        if self.log:
            first, last = math.floor(math.log10(self.low)), math.ceil(math.log10(self.high))
            every = max(1, (last - first) // 6)
            steps = (1.0, 2.0, 5.0) if last - first <= 3 else (1.0,)
            found = [m * 10.0**e for e in range(first, last + 1, every) for m in steps]
        else:
            step = _round_up((self.high - self.low) / 6)
            first = math.ceil(self.low / step)
            found = [n * step for n in range(first, math.floor(self.high / step) + 1)]
        return [tick for tick in found if self.low <= tick <= self.high]


def chart(
    title: str,
    lines: Sequence[Line],
    *,
    x: str,
    y: str,
    marks: Sequence[tuple[float, str]] = (),
) -> str:
    """Return a chart and its legend as HTML, or "" if there are no finite points.

    The y axis is logarithmic if all values are positive and span a factor of ten or more. `marks`
    are (x, tooltip) pairs, drawn as vertical lines.
    """
    lines = [line for line in map(_finite, lines) if len(line.x)]
    if not lines:
        return ""
    lines, more = lines[:MOST_LINES], len(lines[MOST_LINES:])
    across = _scale([line.x for line in lines], LEFT, WIDTH - RIGHT, may_log=False)
    up = _scale([line.y for line in lines], HEIGHT - BOTTOM, TOP, may_log=True)
    drawn = [
        f'<svg viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-label="{escape(title)}">',
        *_axes(across, up, x, y + (", logarithmic" if up.log else "")),
        *(_mark(across, at, words) for at, words in marks if across.low <= at <= across.high),
        *(_curve(line, across, up, i % COLOURS) for i, line in enumerate(lines)),
        "</svg><p>",
        *(
            f'<span class="key c{i % COLOURS}">{escape(line.name)}</span>'
            for i, line in enumerate(lines)
        ),
        f"and {more} more, not drawn" if more else "",
        "</p>",
    ]
    return "\n".join(drawn)


def downsample(x: Array, y: Array) -> tuple[Array, Array]:
    """Reduce a long curve to the minimum and maximum y per unit of ascending x."""
    if len(x) <= 2 * WIDTH:
        return x, y
    starts = np.flatnonzero(np.diff(np.floor(x), prepend=-np.inf))
    ends = np.stack([np.minimum.reduceat(y, starts), np.maximum.reduceat(y, starts)], axis=1)
    return np.repeat(np.floor(x[starts]) + 0.5, 2), ends.ravel()


def _finite(line: Line) -> Line:
    x, y = (np.asarray(values, dtype=np.float64) for values in (line.x, line.y))
    known = np.isfinite(x) & np.isfinite(y)
    return Line(name=line.name, x=x[known], y=y[known])


def _scale(values: Sequence[Array], start: float, end: float, *, may_log: bool) -> AxisScale:
    low, high = min(float(v.min()) for v in values), max(float(v.max()) for v in values)
    if may_log and low > 0 and high >= 10 * low:
        return AxisScale(low, high, start, end, log=True)
    if not high - low > 1e-9 * max(abs(low), abs(high)):  # centre a constant value
        low, high = low - (abs(low) or 1) / 2, high + (abs(high) or 1) / 2
    return AxisScale(low, high, start, end)


def _round_up(step: float) -> float:
    """Round up to 1, 2 or 5 times a power of ten."""
    power = 10.0 ** math.floor(math.log10(step))
    return next(m * power for m in (1.0, 2.0, 5.0, 10.0) if m * power >= step * (1 - 1e-9))


def _labelled(ticks: Sequence[float]) -> list[tuple[float, str]]:
    """Label the ticks of one axis, either all with an exponent or all without."""
    if all(tick == 0 or 1e-4 <= abs(tick) < 1e6 for tick in ticks):
        return [(tick, f"{tick:.6g}") for tick in ticks]
    labels = (re.sub(r"\.?0*e\+?(-?)0?", r"e\1", f"{tick:.5e}") if tick else "0" for tick in ticks)
    return list(zip(ticks, labels, strict=True))


def _axes(across: AxisScale, up: AxisScale, x: str, y: str) -> list[str]:
    bottom, right, middle = HEIGHT - BOTTOM, WIDTH - RIGHT, (TOP + HEIGHT - BOTTOM) // 2
    parts = []
    for tick, label in _labelled(across.ticks()):
        at = float(across(np.array(tick)))
        parts.append(f'<path class="grid" d="M{at:.1f} {TOP}V{bottom}"/>')
        parts.append(f'<text x="{at:.1f}" y="{bottom + 16}" text-anchor="middle">{label}</text>')
    for tick, label in _labelled(up.ticks()):
        at = float(up(np.array(tick)))
        parts.append(f'<path class="grid" d="M{LEFT} {at:.1f}H{right}"/>')
        parts.append(f'<text x="{LEFT - 6}" y="{at + 4:.1f}" text-anchor="end">{label}</text>')
    parts.append(
        f'<text x="{(LEFT + right) // 2}" y="{HEIGHT - 8}" text-anchor="middle">{escape(x)}</text>'
    )
    turned = f'transform="translate(14 {middle}) rotate(-90)" text-anchor="middle"'
    return [*parts, f"<text {turned}>{escape(y)}</text>"]


def _mark(across: AxisScale, at: float, words: str) -> str:
    place = float(across(np.array(at)))
    line = f'<path class="mark" d="M{place:.1f} {TOP}V{HEIGHT - BOTTOM}">'
    return f"{line}<title>{escape(words)}</title></path>"


def _curve(line: Line, across: AxisScale, up: AxisScale, colour: int) -> str:
    x, y = downsample(across(line.x), up(line.y))
    points = " ".join(f"{a:.1f},{b:.1f}" for a, b in zip(x, y, strict=True))
    dots = "".join(
        f'<circle r="2.2" cx="{a:.1f}" cy="{b:.1f}"/>' for a, b in zip(x, y, strict=True)
    )
    few = dots if len(x) <= 60 else ""
    title = f"<title>{escape(line.name)}</title>"
    return f'<g class="c{colour}">{title}<polyline points="{points}"/>{few}</g>'

"""A curve of bounded size that keeps its spikes, and its sparkline for the terminal."""

from __future__ import annotations

import itertools
import math
from array import array
from bisect import bisect_right
from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

from workflow.data.types import Array

if TYPE_CHECKING:
    from rich.console import Console, ConsoleOptions, RenderResult

BLOCKS = "▁▂▃▄▅▆▇█"
PLAIN = "_.-=+*#@"  # for ASCII-only terminals
POINTS = 4096  # of a curve in the overview

Points = tuple[list[float], list[float]]  # x and y


class BoundedCurve:
    """Stores up to `limit` points exactly, and from then on the extremes of equal sections.

    A section is a run of consecutive points, of which the lowest and the highest are stored.
    Whenever the curve is full, pairs of sections are merged. Non-finite values are only counted.

    Args:
        limit: The most points to store; a multiple of 4. Each takes 16 bytes.

    Attributes:
        first: The first y, even if it is not finite.
        last: The last y, even if it is not finite.
        newest: The x of the last finite point.
        not_finite: The number of non-finite values.
    """

    def __init__(self, limit: int = POINTS) -> None:
        self.first: float | None = None
        self.last: float | None = None
        self.newest = -math.inf
        self.not_finite = 0
        self._limit = limit
        self._x = array("d")  # faster to append to than a NumPy array
        self._y = array("d")
        self._section = 2  # points per section, so at first all are stored
        self._filled = 0  # points that the last section has received

    def __len__(self) -> int:
        return len(self._x)

    def add(self, x: float, y: float) -> None:
        """Append a point."""
        if self.last is None:
            self.first = y
        self.last = y
        if not math.isfinite(y):
            self.not_finite += 1
            return
        self.newest = x
        if self._filled == self._section:
            self._filled = 0
            if len(self._x) == self._limit:
                self._merge_sections()
        self._filled += 1
        if self._filled <= 2 or self._displaces_extreme(y):
            self._x.append(x)
            self._y.append(y)

    def append(self, y: float) -> None:
        """Append a value whose x is the number of finite values before it."""
        self.add(self.newest + 1 if self._x else 0.0, y)

    def truncate(self, x: float) -> None:
        """Delete the points beyond `x`. They must have been added with non-decreasing x."""
        kept = bisect_right(self._x, x)
        if kept < len(self._x):
            del self._x[kept:], self._y[kept:]
            self.last = self._y[-1] if kept else None
            self.newest = self._x[-1] if kept else -math.inf
            self._filled = 1 if kept % 2 else self._section  # a full section stores two points

    @property
    def values(self) -> tuple[float, ...]:
        """The stored y values, in the order of their arrival."""
        return tuple(self._y)

    def spacing(self) -> float:
        """Return the mean distance in x between two stored points, or 0 without two."""
        return (self._x[-1] - self._x[0]) / (len(self._x) - 1) if len(self._x) > 1 else 0.0

    def is_constant(self) -> bool:
        """Return whether there are values, and all are the same finite number."""
        if not self._y or self.not_finite or self.first != self.last:
            return False
        return bool((np.frombuffer(self._y) == self.last).all())

    def sorted_points(self) -> tuple[Array, Array]:
        """Return the stored x and y, each of shape (n,), by ascending x."""
        order = np.argsort(self._x, kind="stable")
        return np.array(self._x)[order], np.array(self._y)[order]

    def thinned(
        self, low: float = -math.inf, high: float = math.inf, *, width: int, mean: int = 1
    ) -> Points:
        """Return the points to draw. They must have been added with non-decreasing x.

        Args:
            low: The smallest x. One neighbour is added on each side, so lines reach the edges.
            high: The largest x.
            width: In pixels. Dense data is reduced to the minimum and maximum of each pixel.
            mean: The window of a trailing average that is applied first, in stored points.
        """
        if not self._x:
            return [], []
        x = np.frombuffer(self._x)
        start = max(0, int(np.searchsorted(x, low, "left")) - 1)
        stop = min(len(x), int(np.searchsorted(x, high, "right")) + 1)
        x = x[start:stop]
        y = _trailing_means(np.frombuffer(self._y), start, stop, mean)
        if len(x) <= 2 * width:
            return x.tolist(), y.tolist()
        edges = np.linspace(max(low, x[0]), min(high, x[-1]), width + 1)
        kept = _extremes(y, np.searchsorted(x, edges[1:-1], "left"))
        return x[kept].tolist(), y[kept].tolist()

    def _displaces_extreme(self, y: float) -> bool:
        """If `y` is a new extreme of the last section, delete the old one and return True."""
        lowest, highest = (-2, -1) if self._y[-2] <= self._y[-1] else (-1, -2)
        if y >= self._y[highest]:
            displaced = highest
        elif y < self._y[lowest]:
            displaced = lowest
        else:
            return False
        del self._x[displaced], self._y[displaced]
        return True

    def _merge_sections(self) -> None:
        """Halve the curve: of every four points, keep the lowest and the highest, in order."""
        fours = np.frombuffer(self._y).reshape(-1, 4)
        lowest = fours.argmin(axis=1)
        highest = 3 - fours[:, ::-1].argmax(axis=1)  # the last, so that it differs if all are equal
        columns = np.sort(np.stack([lowest, highest], axis=1), axis=1)
        kept = (columns + 4 * np.arange(len(fours))[:, None]).ravel()
        self._x = array("d", np.frombuffer(self._x)[kept].tobytes())
        self._y = array("d", np.frombuffer(self._y)[kept].tobytes())
        self._section *= 2


def sparkline(values: Sequence[float], width: int, blocks: str = BLOCKS) -> str:
    """Draw values as at most `width` block characters, scaled from minimum to maximum."""
    if not values or width < 1:
        return ""
    columns = min(width, len(values))
    edges = [i * len(values) // columns for i in range(columns + 1)]
    means = [sum(values[a:b]) / (b - a) for a, b in itertools.pairwise(edges)]
    low, high = min(means), max(means)
    span = (high - low) or 1.0
    top = len(blocks) - 1
    return "".join(blocks[round((mean - low) / span * top)] for mean in means)


class Sparkline:
    """A sparkline that adapts to the terminal's width and character set."""

    def __init__(self, values: Sequence[float], style: str = "") -> None:
        self._values, self._style = values, style

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        from rich.segment import Segment  # learners import this module for their previews

        blocks = PLAIN if options.ascii_only else BLOCKS
        text = sparkline(self._values, min(options.max_width, 60), blocks)
        yield Segment(text, console.get_style(self._style) if self._style else None)


def _trailing_means(y: Array, start: int, stop: int, count: int) -> Array:
    """Return trailing means of up to `count` values for the indices `start:stop`."""
    if count <= 1 or stop <= start:
        return y[start:stop]
    first = max(0, start - count + 1)
    sums = np.concatenate([[0.0], np.cumsum(y[first:stop])])
    ends = np.arange(start, stop) - first + 1
    begins = np.maximum(ends - count, 0)
    return np.asarray((sums[ends] - sums[begins]) / (ends - begins))


def _extremes(y: Array, cuts: Array) -> list[int]:
    """Return the sorted indices of the minimum and maximum y between consecutive cuts."""
    indices: list[int] = []
    for begin, end in itertools.pairwise([0, *cuts.tolist(), len(y)]):
        if end > begin:
            section = y[begin:end]
            indices += sorted({begin + int(section.argmin()), begin + int(section.argmax())})
    return indices

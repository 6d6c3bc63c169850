"""Arrange the vortex scores of boxes as images over simulation time and one axis of space."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from workflow.data.types import Array, Sample, Span
from workflow.monitor.thumbnails import SIDE, Axis, encode_with_gaps

MIN_SCALE = 0.01  # of the colours, so that the noise of cold beams does not look like vortices


@dataclass(frozen=True, kw_only=True)
class VortexMap:
    """The true and the model's scores, each (space, time), with NaN where there is no sample."""

    truth: Array
    model: Array
    time: Axis
    space: Axis

    @property
    def highest(self) -> float:
        """The upper end of the colour scale that both images share."""
        return float(np.nanmax([self.truth, self.model], initial=MIN_SCALE))

    def thumbnails(self, way: str) -> list[Any]:
        """Return the fields of two journal events; `way` is how the model made its clouds."""
        images = (("vortex_truth", "held out", self.truth), ("vortex_model", way, self.model))
        return [
            encode_with_gaps(name, what, "", image, x=self.time, y=self.space, high=self.highest)
            for name, what, image in images
        ]


def vortex_map(
    samples: Sequence[Sample], truth: Sequence[float], model: Sequence[float]
) -> VortexMap:
    """Map two scores per sample along the axis on which the true one varies most.

    Samples that share a pixel are averaged, as are those along other axes or of other simulations.
    """
    label, spans = max(_spans_by_axis(samples).items(), key=lambda item: _contrast(item[1], truth))
    start = min(0, *(span.low for span in spans))
    cells = max(max(span.high, span.size or 0) for span in spans) - start or 1
    edges = [edge - start for span in spans for edge in (span.low, span.high)]
    height = min(SIDE, cells // math.gcd(cells, *edges))

    times = np.array([s.member.step if s.member else s.iteration for s in samples])
    first, last = int(times.min()), int(times.max())
    interval = max(math.gcd(*(times - first).tolist()), (last - first) / (SIDE - 1)) or 1
    columns = np.rint((times - first) / interval).astype(int)

    sums = np.zeros((3, height, columns.max() + 1))
    for span, column, *scores in zip(spans, columns, truth, model, strict=True):
        bottom = min(height - 1, (span.low - start) * height // cells)
        top = max(bottom + 1, (span.high - start) * height // cells)
        sums[:, bottom:top, column] += np.array([*scores, 1.0])[:, None]
    means = sums[:2] / np.where(sums[2] > 0, sums[2], np.nan)
    clock = "output of the member" if samples[0].member else "iteration"
    return VortexMap(
        truth=means[0],
        model=means[1],
        time=(clock, first - interval / 2, last + interval / 2),
        space=(label, start, start + cells),
    )


def _spans_by_axis(samples: Sequence[Sample]) -> dict[str, list[Span]]:
    """Return the boxes' places along each axis that all have, or else their indices, by label."""
    places = [sample.box.spans for sample in samples]
    found = {}
    for axis in places[0]:
        if all(axis in place for place in places):
            unit = "cells" if axis in samples[0].box.axes else "tiles"
            found[f"{axis} [{unit}]"] = [place[axis] for place in places]
    return found or {"box": [Span(s.box.index, s.box.index + 1, None) for s in samples]}


def _contrast(spans: Sequence[Span], scores: Sequence[float]) -> tuple[float, int]:
    """Rank an axis by the variance of the scores that it explains, then by its resolution."""
    groups = defaultdict(list)
    for span, score in zip(spans, scores, strict=True):
        groups[span].append(score)
    means = {span: np.mean(group) for span, group in groups.items()}
    return float(np.var([means[span] for span in spans])), len(groups)

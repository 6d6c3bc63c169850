"""The figure of Kelling et al. (2025): spectrum and u_x of single boxes. Requires matplotlib.

Draws are never pooled: the sum of draws that flow in opposite directions would look like a vortex.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from learners.evaluation.plots import LATE
from learners.evaluation.regions import BULK, LAYER, UNKNOWN
from learners.evaluation.results import BoxResult, own_iteration
from workflow.data.types import Array, SpectrumAxis
from workflow.scoring.mixing import MIXED, counter_fraction

BINS = 61
LINES = 3  # draws that are also shown as histograms
TRUTH, DRAWS = "#b9c0ca", ("#0067b0", "#d95f02", "#00835c")
SPECTRA = ("#1c2330", "#a8408a", "#7a6a00")
ALONG_FLOW = 0.1  # a detector with a smaller x component sees neither flow approach
FREQUENCY_LABELS = {"omega_pe": r"$\omega\,/\,\omega_{pe}$", "rad/s": r"$\omega$ [rad/s]"}
FLOW_LABEL = "$u_x$ [$m c$]"


def typical_boxes(results: Sequence[BoxResult]) -> list[BoxResult]:
    """Return a box that flows to +x, one that flows to -x and a vortex, as far as there are any.

    Each has the median error among the late boxes of its kind in the first stream. A box of unknown
    region stands in if its own particles are of that kind.
    """
    stream = results[0].sample.stream
    usable = [r for r in results if r.sample.stream == stream and not np.isnan(r.error)]
    unplaced = [result for result in usable if result.region == UNKNOWN]
    kinds = []
    for sign, name in BULK.items():
        bulk = [result for result in usable if result.region == name]
        kinds.append(bulk or [r for r in unplaced if _direction(r) == sign and not _is_mixed(r)])
    layers = [result for result in usable if result.region in LAYER.values()]
    kinds.append([*filter(_is_mixed, layers)] or layers or [*filter(_is_mixed, unplaced)])
    return [_typical(kind) for kind in kinds if kind]


def _typical(results: Sequence[BoxResult]) -> BoxResult:
    times = [own_iteration(result.sample) for result in results]
    start = np.quantile(times, LATE)
    late = [result for result, time in zip(results, times, strict=True) if time >= start]
    return sorted(late, key=lambda result: result.error)[len(late) // 2]


def _direction(result: BoxResult) -> int:
    return 1 if result.truth[:, 0].mean() >= 0 else -1


def _is_mixed(result: BoxResult) -> bool:
    return bool(counter_fraction(result.truth[:, 0]) > MIXED)


@dataclass(frozen=True)
class Panel:
    """One column of the figure: a box, and the model's clouds (draws, points, features) for it."""

    result: BoxResult
    clouds: Array


class BoxFigure:
    """Shows each panel's spectra, its u_x beside a few draws, and all of its draws.

    Args:
        panels: The columns.
        cloud: The name of the samples' particles.
        spectra: The names of the arrays to show above them. Only those with one axis are shown.
        axes: What is known of those spectra, by name.
    """

    def __init__(
        self,
        panels: Sequence[Panel],
        cloud: str,
        spectra: Sequence[str],
        axes: Mapping[str, SpectrumAxis],
    ) -> None:
        self._panels = panels
        self._cloud = cloud
        arrays = panels[0].result.sample.arrays
        self._spectra = [name for name in spectra if arrays[name].ndim == 1]
        self._axes = axes if all(name in axes for name in self._spectra) else {}
        flows = [flow.ravel() for p in panels for flow in (self._truth(p), p.clouds[..., 0])]
        finite = [flow[np.isfinite(flow)] for flow in flows]
        ends = np.array([np.quantile(flow, (0.001, 0.999)) for flow in finite if flow.size])
        margin = 0.08 * (np.ptp(ends) or 1.0)
        self._edges = np.linspace(ends.min() - margin, ends.max() + margin, BINS + 1)
        self._least = 0.5 / max(max(len(self._truth(p)), p.clouds.shape[1]) for p in panels)

    def save(self, path: Path, title: str) -> None:
        """Write the figure as an image."""
        from matplotlib.figure import Figure

        has_draws = len(self._panels[0].clouds) > 1
        heights = [2.1] * bool(self._spectra) + [2.3] + [1.5] * has_draws
        size = (max(6.0, 3.5 * len(self._panels) + 1.0), sum(heights) + 1.0)
        figure = Figure(figsize=size, layout="constrained")
        grid = figure.subplots(
            len(heights), len(self._panels), sharey="row", squeeze=False, height_ratios=heights
        )
        for column, panel in zip(grid.T, self._panels, strict=True):
            column[0].set_title(self._title(panel.result), fontsize=11)
            if self._spectra:
                self._draw_spectra(column[0], panel.result)
            self._draw_histograms(column[int(bool(self._spectra))], panel)
            if has_draws:
                image = self._draw_all(column[-1], panel)
        for axes in grid[:, 1:].ravel():
            axes.set_ylabel("")
        if self._spectra[1:]:
            grid[0, 0].legend(fontsize=8, frameon=False)
        grid[int(bool(self._spectra)), 0].legend(fontsize=8, frameon=False, loc="center")
        if has_draws:
            figure.colorbar(image, ax=grid[-1], label="share", pad=0.01, aspect=12)
        figure.suptitle(f"{title}: late boxes with the median error of their kind")
        figure.savefig(path, dpi=130)

    def _truth(self, panel: Panel) -> Array:
        return panel.result.sample.arrays[self._cloud][:, 0]

    def _title(self, result: BoxResult) -> str:
        sample = result.sample
        place = f"box {sample.box.index}"
        if sample.member:
            place += f" of member {sample.member.index}"
        return f"{self._kind(result)}\n{place}, iteration {own_iteration(sample)}"

    def _kind(self, result: BoxResult) -> str:
        if result.region in LAYER.values():
            return "Vortex"
        if result.region == UNKNOWN and _is_mixed(result):
            return "Both directions (region unknown)"
        sign = _direction(result)
        axis = self._axes.get(self._spectra[0]) if self._spectra else None
        toward_x = axis.direction[0] if axis and axis.direction else 0.0
        if abs(toward_x) < ALONG_FLOW:
            return "Flow to +x" if sign > 0 else "Flow to -x"
        motion = "Approaching" if sign * toward_x > 0 else "Receding"
        return f"{motion} (detector '{self._spectra[0]}')" if self._spectra[1:] else motion

    def _draw_spectra(self, axes: Any, result: BoxResult) -> None:
        axes.set(xlabel="frequency index", ylabel="ln intensity")
        for i, name in enumerate(self._spectra):
            values = result.sample.arrays[name]
            axis = self._axes.get(name)
            omega = np.arange(len(values)) if axis is None else axis.omega
            axes.plot(omega, values, color=SPECTRA[i % len(SPECTRA)], lw=0.9, label=name)
            if axis is not None:
                scale = "log" if omega.min() > 0 else "linear"
                axes.set(xlabel=FREQUENCY_LABELS[axis.unit], xscale=scale)
                axes.tick_params(which="minor", labelsize=7)

    def _shares(self, flow: Array) -> Array:
        return np.asarray(np.histogram(flow[np.isfinite(flow)], self._edges)[0] / len(flow))

    def _draw_histograms(self, axes: Any, panel: Panel) -> None:
        truth, flows = self._truth(panel), panel.clouds[..., 0]
        axes.stairs(self._shares(truth), self._edges, fill=True, color=TRUTH, label="truth")
        for i, flow in enumerate(flows[:LINES]):
            label = f"draw {i + 1}" if len(flows) > 1 else "model"
            axes.stairs(self._shares(flow), self._edges, color=DRAWS[i], lw=1.1, label=label)
        axes.set(xlabel=FLOW_LABEL, ylabel="share of particles", yscale="log")
        axes.set(xlim=self._edges[[0, -1]], ylim=(self._least, 6.0))
        true, drawn = counter_fraction(truth), counter_fraction(flows).mean()
        text = f"counter-streaming: true {true:.1%}, model {drawn:.1%}"
        axes.text(0.5, 0.96, text, transform=axes.transAxes, ha="center", va="top", fontsize=8.5)

    def _draw_all(self, axes: Any, panel: Panel) -> Any:
        from matplotlib.colors import LogNorm
        from matplotlib.ticker import MaxNLocator

        shares = np.array([self._shares(flow) for flow in panel.clouds[..., 0]])
        axes.set(xlabel=FLOW_LABEL, ylabel="draw")
        axes.yaxis.set_major_locator(MaxNLocator(4, integer=True))
        numbers = np.arange(len(shares) + 1) + 0.5
        norm = LogNorm(self._least, 1.0)
        return axes.pcolormesh(self._edges, numbers, shares, norm=norm, cmap="Blues")

"""Evaluation plots of clouds, spectra, errors and latents. Requires matplotlib."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from learners.evaluation.regions import region_sort_key
from learners.evaluation.results import COLUMNS, BoxResult, Headings, Row, own_iteration
from workflow.data.contract.cloud_columns import MOMENTA, CloudColumns
from workflow.data.types import Array
from workflow.monitor.previews.vortex_map import vortex_map
from workflow.monitor.thumbnails import axis_width

LATE = 2 / 3  # plot clouds after this fraction of the run; little happens earlier
BINS = 80
ERRORS = ("w1_x", "direction", "spectrum_square")


def draw_clouds(
    seen: Sequence[BoxResult], path: Path, title: str, columns: CloudColumns = MOMENTA
) -> None:
    """Plot the first two columns and spectra by region, pooling all late boxes and draws."""
    pyplot = _pyplot()
    times = np.array([own_iteration(s.sample) for s in seen])
    first = times[times >= np.quantile(times, LATE)].min()
    late = [s for s in seen if own_iteration(s.sample) >= first]
    names = sorted({s.region for s in late}, key=region_sort_key)
    edges = _edges([cloud for s in late for cloud in (s.truth, s.drawn)])
    planes = [w for w in ("truth", "drawn") if len(edges) > 1 and len(getattr(late[0], w))]
    rows = 1 + len(planes) + bool(late[0].spectra)
    figure, grid = pyplot.subplots(
        rows,
        len(names),
        figsize=(3.4 * len(names) + 0.6, 2.75 * rows),
        layout="constrained",
        squeeze=False,
    )
    for column, name in zip(grid.T, names, strict=True):
        here = [s for s in late if s.region == name]
        truth, drawn = (np.concatenate([getattr(s, w) for s in here]) for w in ("truth", "drawn"))
        column[0].hist(truth[:, 0], edges[0], density=True, color="0.75", label="truth")
        if len(drawn):
            column[0].hist(drawn[:, 0], edges[0], density=True, histtype="step", label="drawn")
        column[0].set(title=name, yscale="log")
        column[0].set_xlabel(columns.label(0), parse_math=False)
        for axes, cloud, label in zip(column[1:], (truth, drawn), planes, strict=False):
            _phase_space(axes, cloud, edges, label, columns)
        if late[0].spectra:
            _spectra(column[-1], here)
    grid[0, 0].legend(fontsize=8)
    figure.suptitle(f"{title}: iterations {first} to {times.max()}, pooled")
    figure.savefig(path, dpi=100)
    pyplot.close(figure)


def draw_errors(rows: Sequence[Row], path: Path, title: str, headings: Headings = COLUMNS) -> None:
    """Plot each predictor's errors over simulation time."""
    pyplot = _pyplot()
    measures = [m for m in ERRORS if any(np.isfinite(row[m]) for row in rows)]
    figure = pyplot.figure(figsize=(4.7 * len(measures), 4), layout="constrained")
    all_axes = figure.subplots(1, len(measures), squeeze=False)[0]
    for axes, measure in zip(all_axes, measures, strict=True):
        for who in dict.fromkeys(row["of"] for row in rows):
            mine = [r for r in rows if r["of"] == who and np.isfinite(r[measure])]
            first = [int(row["iterations"].split()[0]) for row in mine]
            axes.plot(first, [row[measure] for row in mine], ".-", label=who if mine else None)
        axes.set_title(headings[measure][0], parse_math=False)
        axes.set_xlabel("iteration")
    all_axes[0].legend(fontsize=7)
    figure.suptitle(title)
    figure.savefig(path, dpi=100)
    pyplot.close(figure)


def draw_latents(seen: Sequence[BoxResult], path: Path, title: str) -> None:
    """Plot the first two principal components of the latents, by region and by time."""
    pyplot = _pyplot()
    latents = np.array([s.latent for s in seen if s.latent is not None], np.float64)
    centred = latents - latents.mean(axis=0)
    _, _, directions = np.linalg.svd(centred, full_matrices=False)
    flat = centred @ directions[:2].T  # (boxes, 2)
    second = "latent, second component"
    if flat.shape[1] == 1:
        flat, second = np.column_stack([flat, [own_iteration(s.sample) for s in seen]]), "iteration"
    figure, (left, right) = pyplot.subplots(1, 2, figsize=(11, 4.6), layout="constrained")
    names = np.array([s.region for s in seen])
    for name in sorted(set(names), key=region_sort_key):
        left.plot(*flat[names == name].T, ".", ms=4, label=name)
    left.legend(fontsize=8)
    colours = right.scatter(*flat.T, s=8, c=[own_iteration(s.sample) for s in seen], cmap="viridis")
    figure.colorbar(colours, ax=right, label="iteration")
    for axes in (left, right):
        axes.set(xlabel="latent, first component", ylabel=second)
    figure.suptitle(title)
    figure.savefig(path, dpi=100)
    pyplot.close(figure)


def draw_vortex_map(
    seen: Sequence[BoxResult], path: Path, title: str, *, of_model: bool = True
) -> None:
    """Plot the true and, if wanted, the model's vortex scores over simulation time and space."""
    pyplot = _pyplot()
    truth, model = [s.true_vortex_score for s in seen], [s.vortex_score for s in seen]
    found = vortex_map([s.sample for s in seen], truth, model)
    maps = {"truth": found.truth} | ({"model": found.model} if of_model else {})
    figure = pyplot.figure(figsize=(5 * len(maps), 3.8), layout="constrained")
    (both,) = figure.subplots(1, len(maps), sharey=True, squeeze=False)
    for axes, (name, scores) in zip(both, maps.items(), strict=True):
        image = axes.imshow(
            scores,
            origin="lower",
            extent=(*found.time[1:], *found.space[1:]),
            aspect="auto",
            interpolation="nearest",
            cmap="inferno",
            vmin=0,
            vmax=found.highest,
        )
        axes.set(title=name, xlabel=found.time[0])
    both[0].set_ylabel(found.space[0])
    figure.colorbar(image, ax=both, label="vortex score")
    figure.suptitle(title)
    figure.savefig(path, dpi=100)
    pyplot.close(figure)


def _pyplot() -> Any:
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    return pyplot


def _edges(clouds: Sequence[Array]) -> list[Array]:
    """Return bin edges for two columns that cover nearly all particles."""
    u = np.concatenate(clouds).astype(np.float64)
    low, high = np.quantile(u, (0.0005, 0.9995), axis=0)
    beyond = 0.15 * axis_width(low, high)
    return [np.linspace(low[i] - beyond[i], high[i] + beyond[i], BINS) for i in range(len(low))][:2]


def _phase_space(
    axes: Any, cloud: Array, edges: list[Array], label: str, columns: CloudColumns
) -> None:
    from matplotlib.colors import LogNorm

    axes.hist2d(cloud[:, 0], cloud[:, 1], edges, norm=LogNorm(), cmap="magma")
    axes.set_xlabel(columns.label(0), parse_math=False)
    axes.set_ylabel(f"{columns.label(1)}, {label}", parse_math=False)


def _spectra(axes: Any, seen: Sequence[BoxResult]) -> None:
    """Plot the true and predicted spectra, averaged over boxes."""
    for i, name in enumerate(seen[0].spectra):
        truth = np.mean([s.sample.arrays[name] for s in seen], axis=0)
        axes.plot(truth, f"C{i}", lw=1, label=name)
        axes.plot(np.mean([s.spectra[name] for s in seen], axis=0), f"C{i}--", lw=1)
    axes.set(xlabel="frequency index", ylabel="spectrum; dashed: predicted")
    axes.legend(fontsize=7)

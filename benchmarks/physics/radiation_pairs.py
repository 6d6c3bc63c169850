"""Radiation from Kelvin-Helmholtz boxes, compared with the same boxes of a PIConGPU run.

    python -m benchmarks.physics.radiation_pairs PICTURE.png [--seeds 3] [--window triangle]

Needs matplotlib. The PIConGPU run has 48 x 96 x 12 cells, 25 electrons and protons per cell on a
lattice, TSC and float32. Its 2 x 4 ranks each hold a box of 24 x 24 x 12 cells, six of which are
available. Each dump (steps 720 to 1100) contains a box's electron radiation over the preceding 20
steps, in 4 directions from +x to +y at 64 frequencies. It uses the example's settings: the
gauss_spherical form factor, a cutoff at half the Nyquist frequency and a triangular window over the
whole domain.

We repeat the run from our own thermal noise, with one far field per box. The onset at each shear
plane depends on its noise, so its boxes are shifted by `ahead` steps: how much earlier a quantity
in its half of the domain reaches PIConGPU's value at step MIDDLE. Three such clocks are used: the
mean square change of electron u per step (acceleration causes the radiation), the B_z energy and
the E_x energy. PIConGPU's energies are known only summed over both planes. Power is the mean of
|A|^2 in a frequency band, and boxes with the same flow direction are pooled.

Prints a Markdown table by growth stage, flow direction, observation direction and band:

    ratio     median over PIConGPU's boxes / median over ours, means of logarithms over a stage
    scatter   exp(sqrt(a^2 + b^2)), standard deviations a, b of ln(power) over their boxes and ours

A cell agrees if the ratio is between 1/scatter and scatter. The runs agree if nine in ten cells do,
and the ratios' geometric mean is between 2/3 and 3/2 in every band.
"""

from __future__ import annotations

import functools
import sys
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from benchmarks.common.scripts import arguments
from benchmarks.physics.radiation_case import Boxes, Clock, ours, sides
from producers import simulation
from producers.khi import KelvinHelmholtz
from producers.radiation import Radiation, Window
from workflow.data.types import Array

DATA = Path(__file__).parents[1] / "data" / "picongpu_khi3d_radiation.npz"
GRID, BOXES = (48, 96, 12), (2, 4)  # cells x, y, z; boxes along x, y
EVERY = 20  # steps per window
DUMPS = range(560, 1221, EVERY)  # of ours
MIDDLE = 900  # step
STAGES = ((720, 800), (820, 900), (920, 1000), (1020, 1100))  # steps, both included
BANDS = ((0.1, 1.0), (1.0, 3.0), (3.0, 10.0), (10.0, 25.0), (25.0, 40.0))  # [omega_pe]
PER_DUMP = ("steps", "intensity", "kicks", "bz_energy", "ex_energy")  # the first window is shorter
OMEGA_PE = 1.78e14  # [rad/s] as PIConGPU's example rounds it


def picongpu() -> tuple[Boxes, Array, Array]:
    """The recorded boxes, the directions (directions, 3), the frequencies [rad/s]."""
    data = {name: array[1:] if name in PER_DUMP else array for name, array in np.load(DATA).items()}
    where = sides(data["offset"][:, 1] + 12.0, GRID[1])
    both = {clock: data[f"{clock.name.lower()}_energy"] for clock in (Clock.BZ, Clock.EX)}
    planes = [data["kicks"][:, where["plane"] == plane].mean(axis=1) for plane in (0, 1)]
    run = Boxes(
        name="PIConGPU",
        steps=data["steps"].astype(float),
        intensity=data["intensity"].astype(float),
        grown={Clock.KICKS: np.stack(planes, axis=1)}
        | {clock: np.repeat(0.5 * energy[:, None], 2, axis=1) for clock, energy in both.items()},
        **where,
    )
    return run, data["direction"], data["omega"]


def settings(direction: Array, frequencies: int, window: Window) -> Radiation:
    """What PIConGPU's run observed; lowest and highest frequency are the defaults."""
    directions = tuple((float(x), float(y), float(z)) for x, y, z in direction)
    return Radiation(directions=directions, frequencies=frequencies, window=window)


# ---------------------------------------------------------------- side by side


@dataclass(frozen=True, kw_only=True)
class Growth:
    """Boxes on a common clock: ln |A|^2, nan where a run does not reach."""

    forward: Array  # (boxes,)
    spectrum: Array  # (steps, boxes, directions, frequencies)


def passed(steps: Array, values: Array, level: float) -> float:
    """When rising values pass a level; nan if they do not."""
    over = np.flatnonzero(values > level)
    if not over.size or over[0] == 0:
        return float("nan")
    i = int(over[0])
    (a, b), (s, t) = np.log(values[i - 1 : i + 1]), steps[i - 1 : i + 1]
    return float(s + (t - s) * (np.log(level) - a) / (b - a))


def ahead(run: Boxes, plane: int, reference: Boxes, clock: Clock) -> float:
    """How many steps sooner than at MIDDLE a plane is as far as the reference's are then."""
    level = float(reference.grown[clock][reference.steps == MIDDLE].mean())
    return MIDDLE - passed(run.steps, run.grown[clock][:, plane], level)


def on_clock(runs: list[Boxes], reference: Boxes, clock: Clock) -> Growth:
    """Boxes of all planes and runs at the same stages."""
    spectra, forward = [], []
    for run in runs:
        with np.errstate(divide="ignore"):
            logs = np.log(run.intensity)
        for plane in np.unique(run.plane):
            early = ahead(run, plane, reference, clock)
            for box in np.flatnonzero(run.plane == plane):
                spectra.append(_interpolated(reference.steps - early, run.steps, logs[:, box]))
                forward.append(run.forward[box])
    return Growth(forward=np.array(forward), spectrum=np.stack(spectra, axis=1))


def _interpolated(at: Array, steps: Array, values: Array) -> Array:
    """values (steps, ...) at other steps; nan outside."""
    i = np.clip(np.searchsorted(steps, at, side="right") - 1, 0, len(steps) - 2)
    share = ((at - steps[i]) / (steps[i + 1] - steps[i])).reshape(-1, *[1] * (values.ndim - 1))
    with np.errstate(invalid="ignore"):  # 0 times the logarithm of nothing
        found = np.where(share == 0, values[i], (1 - share) * values[i] + share * values[i + 1])
    found[(at < steps[0]) | (at > steps[-1]) | np.isnan(at)] = np.nan
    return np.asarray(found)


def bands_of(growth: Growth, omega: Array) -> Array:
    """ln of the mean |A|^2 in each band: (steps, boxes, directions, bands)."""
    frequency = omega[: growth.spectrum.shape[-1]] / OMEGA_PE
    inside = [(frequency >= 0.999 * low) & (frequency < high) for low, high in BANDS]
    power = np.exp(growth.spectrum)
    return np.log(np.stack([power[..., i].mean(axis=-1) for i in inside], axis=-1))


@dataclass(frozen=True, kw_only=True)
class Cells:
    """The comparison: arrays (stages, forward or backward, directions, bands)."""

    ratio: Array
    scatter: Array

    @property
    def agree(self) -> Array:
        return np.abs(np.log(self.ratio)) <= np.log(self.scatter)


def compare(theirs: Array, ours: Array, sides: tuple[Array, Array], steps: Array) -> Cells:
    """theirs, ours: ln of band powers (steps, boxes, directions, bands); sides: both's forward."""
    ratio, scatter = [], []
    for first, last in STAGES:
        during = (steps >= first) & (steps <= last)
        for way in (True, False):
            a, b = (
                np.nanmean(logs[during][:, side == way], axis=0)
                for logs, side in zip((theirs, ours), sides, strict=True)
            )
            ratio.append(np.nanmedian(a, axis=0) - np.nanmedian(b, axis=0))
            scatter.append(np.hypot(np.nanstd(a, axis=0, ddof=1), np.nanstd(b, axis=0, ddof=1)))
    shape = (len(STAGES), 2, *ratio[0].shape)
    return Cells(
        ratio=np.exp(np.array(ratio)).reshape(shape), scatter=np.exp(scatter).reshape(shape)
    )


# ---------------------------------------------------------------- what is shown


def clocks(runs: list[Boxes], reference: Boxes) -> str:
    """Which plane is how far ahead, in Markdown."""
    names = " | ".join(clock.value for clock in Clock)
    lines = [f"| run | plane | {names} |", f"|---|---|{'---|' * len(Clock)}"]
    for run in runs:
        lines += [
            f"| {run.name} | {plane} | "
            + " | ".join(f"{ahead(run, plane, reference, clock):.0f}" for clock in Clock)
            + " |"
            for plane in np.unique(run.plane)
        ]
    return "\n".join(lines)


def table(cells: Cells, direction: Array) -> str:
    """Every cell as ratio (scatter), in bold where they do not agree, in Markdown."""
    names = " | ".join(f"{low:g} to {high:g}" for low, high in BANDS)
    lines = [f"| steps | stream | direction | {names} |", f"|---|---|---|{'---|' * len(BANDS)}"]
    for i, j, k in np.ndindex(cells.ratio.shape[:3]):
        first, last = STAGES[i]
        angle = np.degrees(np.arctan2(direction[k, 1], direction[k, 0]))
        row = [
            f"{mark}{ratio:.2f}{mark} ({scatter:.1f})"
            for ratio, scatter, mark in zip(
                cells.ratio[i, j, k],
                cells.scatter[i, j, k],
                np.where(cells.agree[i, j, k], "", "**"),
                strict=True,
            )
        ]
        lines.append(f"| {first} to {last} | {'+-'[j]}x | {angle:.0f} deg | {' | '.join(row)} |")
    return "\n".join(lines)


def verdict(cells: Cells) -> str:
    """How many cells agree, and the mean ratio of each band."""
    means = np.exp(np.log(cells.ratio).mean(axis=(0, 1, 2)))
    told = ", ".join(
        f"{mean:.2f} at {low:g} to {high:g}" for mean, (low, high) in zip(means, BANDS, strict=True)
    )
    good = cells.agree.mean() >= 0.9 and np.all(np.abs(np.log(means)) <= np.log(1.5))
    return (
        f"{int(cells.agree.sum())} of {cells.agree.size} cells agree; geometric mean of the ratios "
        f"per band [omega_pe]: {told}. The runs {'agree' if good else 'do not agree'}."
    )


def draw(theirs: Growth, ours: Growth, omega: Array, steps: Array, picture: Path) -> None:
    """Spectra at three stages, by stream and direction: our 16 to 84 %, each box of theirs."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    figure, all_axes = pyplot.subplots(
        2, 4, figsize=(15, 7), layout="constrained", sharex=True, sharey=True
    )
    frequency = omega[: theirs.spectrum.shape[-1]] / OMEGA_PE
    for (j, k), axes in np.ndenumerate(all_axes):
        for colour, step in enumerate((760, 900, 1060)):
            at = int(np.flatnonzero(steps == step)[0])
            mine = ours.spectrum[at, ours.forward == (j == 0), k, : len(frequency)]
            with np.errstate(invalid="ignore"):  # between frequencies that are cut in all boxes
                low, middle, high = np.exp(np.nanpercentile(mine, (16, 50, 84), axis=0))
            axes.fill_between(frequency, low, high, color=f"C{colour}", alpha=0.25, lw=0)
            axes.plot(frequency, middle, f"C{colour}", label=f"Billow, step {step}, median")
            for box in theirs.spectrum[at, theirs.forward == (j == 0), k]:
                axes.plot(frequency, np.exp(box), f"C{colour}--", lw=0.9)
        axes.set(xscale="log", yscale="log", ylim=(1e-6, 3e3))
        axes.set_title(f"stream to {'+-'[j]}x, {30 * k} deg from +x to +y", fontsize=10)
    all_axes[0, 0].plot([], [], "k--", lw=0.9, label="PIConGPU, each box")
    all_axes[0, 0].legend(fontsize=8)
    for axes in all_axes[1]:
        axes.set(xlabel="frequency [omega_pe]")
    for axes in all_axes[:, 0]:
        axes.set(ylabel="$|A|^2$ per box over 20 steps")
    figure.savefig(picture, dpi=100)


def main() -> None:
    """Run the seeds one after the other, print the tables, draw the picture."""
    parser = arguments("radiation_pairs", __doc__, seeds=3)
    parser.add_argument("--window", type=Window, default=Window.TRIANGLE)
    parser.add_argument("--threads", type=int, default=2)
    options = parser.parse_args()
    reference, direction, omega = picongpu()
    config = KelvinHelmholtz(
        grid=GRID,
        last_step=DUMPS[-1],
        period=EVERY,
        threads=options.threads,
        radiation=settings(direction, len(omega), options.window),
    )
    runs = []
    for seed in range(1, options.seeds + 1):
        fill = functools.partial(simulation.fill, config, seed)
        name = f"Billow, seed {seed}"
        runs.append(
            ours(config, fill, name=name, omega=omega, dumps=DUMPS, every=EVERY, boxes=BOXES)
        )
        print(f"{runs[-1].name} is done", file=sys.stderr, flush=True)
    print(clocks(runs, reference))
    for clock in Clock:
        theirs, mine = (on_clock(r, reference, clock) for r in ([reference], runs))
        cells = compare(
            *(bands_of(g, omega) for g in (theirs, mine)),
            (theirs.forward, mine.forward),
            reference.steps,
        )
        print(f"By {clock.value}:", table(cells, direction), verdict(cells), sep="\n\n")
        if clock is Clock.BZ:
            draw(theirs, mine, omega, reference.steps, options.picture)


if __name__ == "__main__":
    main()

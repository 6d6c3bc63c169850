"""`billow evaluate --coarse`: score a cheaper solver beside the model's rollouts from its start."""

from __future__ import annotations

import math
import statistics
from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from workflow.commands.evaluation.coarse_outputs import CoarseOutput, CoarseSeries, cells_of
from workflow.data.abilities.network_traits import NetworkTraits
from workflow.data.contract.comparison import TIME_TOLERANCE
from workflow.data.types import Array, Box
from workflow.data.windows.trajectories import PlacedStep
from workflow.errors import ConfigError, DataError
from workflow.scoring.cost import describe_grid
from workflow.scoring.field_scores import TrueField
from workflow.scoring.resampling import AxisResampler, fitted_axes, resampled
from workflow.scoring.rollouts import Scored
from workflow.scoring.scores import counted, verdict

VERSION = 1
ONE_EACH = "--coarse needs one series for each of --on, in the same order."
SHOWN_STEPS = 8


class _CoarseRun:
    """The coarse outputs of one simulation, on the fine grid.

    Args:
        outputs: Its own.
        where: Names them.
        step_s: The simulated time of a model step.

    Attributes:
        start: The first output.
        start_errors: Its VRMSE, for each box and channel that varies.
    """

    def __init__(self, outputs: Iterator[CoarseOutput], where: object, step_s: float) -> None:
        self._outputs = outputs
        self._where = where
        self._tolerance_s = TIME_TOLERANCE * step_s
        start = next(outputs, None)
        if start is None:
            raise DataError(f"{where} lacks a simulation of --on. Give it the same members.")
        self.start = self._latest = start
        self.start_errors: list[float] = []
        self._advanced = 0  # outputs since the start
        self._axes: list[AxisResampler] = []
        self._fine: Array | None = None  # of the latest output

    @property
    def interval_s(self) -> float:
        """The mean simulated time between its outputs so far."""
        return (self._latest.time_s - self.start.time_s) / self._advanced

    def check_start_time(self, time_s: float) -> None:
        if abs(self.start.time_s - time_s) > self._tolerance_s:
            raise DataError(
                f"{self._where} starts at time {self.start.time_s:g}, but the test data at "
                f"{time_s:g}. Both must start from the same state, at the same time."
            )

    def check_start_state(self) -> None:
        """Refuse a start that is no closer to the true one than its mean is."""
        if (error := statistics.median(self.start_errors or [0.0])) >= 1:
            raise DataError(
                f"{self._where} starts from another state or on another domain than the test "
                f"data: its first output has a VRMSE of {error:.3g}."
            )

    def advance(self, time_s: float, steps: int) -> None:
        """Go on to the output at a time."""
        while self._latest.time_s < time_s - self._tolerance_s:
            following = next(self._outputs, None)
            if following is None:
                advice = f", or set --rollout to {steps - 1}" if steps > 1 else ""
                raise DataError(
                    f"{self._where} ends at time {self._latest.time_s:g}, but step {steps} of the "
                    f"rollout is at {time_s:g}. Run the solver for longer{advice}."
                )
            self._latest, self._fine = following, None
            self._advanced += 1
        if self._latest.time_s > time_s + self._tolerance_s:
            raise DataError(
                f"{self._where} has no output at time {time_s:g}; its next one is at "
                f"{self._latest.time_s:g}. Write it at the times of the test data."
            )

    def begin(self, box: Box, traits: NetworkTraits, start: Array, first: Scored) -> None:
        """Score a box's start. That chooses the interpolation or, if uniform, its `first` step."""
        field = TrueField(start, first.field.cells)
        if not self._axes:
            grid = self.start.fine_grid(box, self._where)
            axes = [*map(AxisResampler, grid, traits.periodic_axes(len(grid)))]
            is_uniform = np.isnan(field.own_spread).all()
            coarse, fine = (self._latest, first.truth) if is_uniform else (self.start, start)
            self._axes = fitted_axes(coarse.values, fine, cells_of(box), axes)
        errors = field.vrmse(resampled(self.start.values, self._axes)[cells_of(box)])
        self.start_errors += errors[~np.isnan(errors)].tolist()

    def latest(self, box: Box) -> Array:
        """Return the latest output in a box of the fine grid."""
        if self._fine is None:
            self._fine = resampled(self._latest.values, self._axes)
        return np.asarray(self._fine[cells_of(box)])


class CoarseComparison:
    """Scores each simulation's first rollout, and the coarse solver at the same times.

    Later rollouts start again from the truth, which the solver does not.

    Args:
        series: One for each series of the test data.
        traits: Those of the network, which tell the periodic axes.
        history: The number of input frames.
        step_s: The simulated time of a model step.
    """

    def __init__(
        self, series: Sequence[CoarseSeries], traits: NetworkTraits, history: int, step_s: float
    ) -> None:
        self.series = series
        self._traits = traits
        self._history = history
        self._step_s = step_s
        self._runs: dict[Hashable, _CoarseRun] = {}
        self._firsts: dict[Hashable, tuple[Hashable, int]] = {}  # trajectory and position, by box
        self._errors = defaultdict[int, list[Array]](list)  # by steps: (2, channels)

    @property
    def outputs_per_step(self) -> float:
        """How many outputs the solver writes during a model step."""
        return self._step_s / next(iter(self._runs.values())).interval_s

    def add(self, step: PlacedStep, index: int, inputs: Array, met: Sequence[Scored]) -> None:
        """Take a step of the series `index` with its "input", and the rollouts that have met it."""
        sample, box = step.sample, step.sample.box
        place = step.simulation, box.index
        trajectory, first = self._firsts.setdefault(place, (step.trajectory, step.position))
        steps = step.position - first + 1
        if step.trajectory != trajectory or met[0].steps != steps:
            return
        scored = met[0]
        if scored.truth.shape[1:] != box.extent[::-1]:
            raise DataError(
                "--coarse needs a model of the simulation's own grid, but the transforms make "
                f"{describe_grid(scored.truth.shape[1:])} of {describe_grid(box.extent[::-1])}."
            )
        run = self._run_of(step, index)
        if steps == 1:
            run.check_start_time(sample.time_s - self._history * self._step_s)
            run.advance(sample.time_s, steps)
            run.begin(box, self._traits, inputs[: len(scored.truth)], scored)
        else:
            run.check_start_state()  # all boxes have begun
            run.advance(sample.time_s, steps)
        model = np.mean([scored.field.vrmse(draw) for draw in scored.draws], axis=0)
        self._errors[steps].append(np.stack([model, scored.field.vrmse(run.latest(box))]))

    def _run_of(self, step: PlacedStep, index: int) -> _CoarseRun:
        if index >= len(self.series):
            raise ConfigError(ONE_EACH)
        if step.simulation not in self._runs:
            series, member = self.series[index], step.sample.member
            outputs = series.outputs_of(member.index if member else None)
            self._runs[step.simulation] = _CoarseRun(outputs, series.path, self._step_s)
        return self._runs[step.simulation]

    def results(self, series: int) -> dict[str, Any]:
        """Return the entry "coarse" of vrmse.json, after so many series of test data."""
        if series != len(self.series):
            raise ConfigError(ONE_EACH)
        runs = [*self._runs.values()]
        for run in runs:
            run.check_start_state()
        steps = {}
        for count, each in sorted(self._errors.items()):
            errors = np.hstack(each)
            defined = errors[:, ~np.isnan(errors[1])]
            if defined.size:
                model, coarse = defined.mean(axis=1).tolist()
                steps[count] = {"model": model, "coarse": coarse}
        at_start = [error for run in runs for error in run.start_errors]
        return {
            "version": VERSION,
            "grid": [*runs[0].start.values.shape[1:]],
            "start": statistics.fmean(at_start or [math.nan]),
            "steps": steps,
        }


def describe_comparison(results: Mapping[str, Any]) -> str:
    """Format `CoarseComparison.results` as a table, with the verdict on its last row."""
    lines = [
        f"The coarse solver has {describe_grid(results['grid'])}. Rollouts from its start:",
        f"{'VRMSE':20}{'model':>13}{'coarse':>13}",
        f"{'  start':20}{0:13}{results['start']:13.4g}".replace("nan", "  -"),
    ]
    if not (steps := [*results["steps"]]):
        return "\n".join(lines)
    for i in np.unique(np.geomspace(1, len(steps), SHOWN_STEPS).round().astype(int)) - 1:
        errors = results["steps"][steps[i]]
        name = f"  {counted(steps[i], 'step')}"
        lines.append(f"{name:20}{errors['model']:13.4g}{errors['coarse']:13.4g}")
    metric = f"VRMSE after {counted(steps[-1], 'step')}"
    lines.append(verdict(metric, errors["model"], {"coarse solver": errors["coarse"]}, None))
    return "\n".join(lines)

"""`billow evaluate --coarse`: score a cheaper solver beside the model's rollouts from its start."""

from __future__ import annotations

import math
import statistics
from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from workflow.commands.evaluation.coarse_outputs import CoarseSeries, Output, TrueOutputs
from workflow.commands.evaluation.coarse_preparation import Preparation, preparations, unusable
from workflow.data.contract.comparison import TIME_TOLERANCE
from workflow.data.protocols import Transform
from workflow.data.types import Array, Box, Dropped
from workflow.data.windows.trajectories import PlacedStep
from workflow.errors import ConfigError, DataError
from workflow.scoring.cost import describe_grid
from workflow.scoring.field_scores import Cells, TrueField
from workflow.scoring.outcome import verdict
from workflow.scoring.rollouts import Scored
from workflow.system.plural import counted

VERSION = 1
ONE_EACH = "--coarse needs one series for each of --on, in the same order."
SHOWN_STEPS = 8


Targets = Mapping[int, Array | Dropped]  # by box


class _CoarseRun:
    """The coarse outputs of one simulation, prepared like the test data.

    Args:
        outputs: Its own.
        where: Names them.
        step_s: The simulated time of a model step.

    Attributes:
        grid: That of the solver.
        start_errors: The VRMSE of its first output, for each box and channel that varies.
    """

    _preparation: Preparation
    _start_targets: Targets

    def __init__(self, outputs: Iterator[Output], where: object, step_s: float) -> None:
        self._outputs = outputs
        self._where = where
        self._tolerance_s = TIME_TOLERANCE * step_s
        start = next(outputs, None)
        if start is None:
            raise DataError(f"{where} lacks a simulation of --on. Give it the same members.")
        box = start[0].box
        self.grid = (box.domain.shape if box.domain else box.extent)[::-1]
        self.start_errors: list[float] = []
        self._latest = start
        self._start_s = self._time_s = start[0].time_s
        self._advanced = 0  # outputs since the start
        self._targets: Targets = {}  # of the latest output

    @property
    def interval_s(self) -> float:
        """The mean simulated time between its outputs so far."""
        return (self._time_s - self._start_s) / self._advanced

    def begin(
        self, ways: Sequence[Preparation], start: Output, first: Output, box: Box, scored: Scored
    ) -> None:
        """Take the true start and first step, and keep the preparation that gives that best."""
        if abs(self._start_s - start[0].time_s) > self._tolerance_s:
            raise DataError(
                f"{self._where} starts at time {self._start_s:g}, but the test data at "
                f"{start[0].time_s:g}. Both must start from the same state, at the same time."
            )
        own_start = self._latest
        self.advance(first[0].time_s, 1)
        found, failures = [], []
        for way in ways:
            try:
                at_start, targets = way(own_start, start), way(self._latest, first)
                error = np.nansum(scored.field.vrmse(self._target(targets, box, scored.truth)))
                found.append((error, way, at_start, targets))
            except Exception as e:  # a user's transform may raise anything on another grid
                failures.append(e)
        if not found:
            raise failures[0]
        _, self._preparation, self._start_targets, self._targets = min(found, key=lambda f: f[0])

    def score_start(self, box: Box, start: Array, cells: Cells) -> None:
        errors = TrueField(start, cells).vrmse(self._target(self._start_targets, box, start))
        self.start_errors += errors[~np.isnan(errors)].tolist()

    def check_start_state(self) -> None:
        """Refuse a start that is no closer to the true one than its mean is."""
        if (error := statistics.median(self.start_errors or [0.0])) >= 1:
            raise DataError(
                f"{self._where} starts from another state or on another domain than the test "
                f"data: its first output has a VRMSE of {error:.3g}."
            )

    def advance(self, time_s: float, steps: int) -> None:
        """Go on to the output at a time."""
        while self._time_s < time_s - self._tolerance_s:
            following = next(self._outputs, None)
            if following is None:
                advice = f", or set --rollout to {steps - 1}" if steps > 1 else ""
                raise DataError(
                    f"{self._where} ends at time {self._time_s:g}, but step {steps} of the "
                    f"rollout is at {time_s:g}. Run the solver for longer{advice}."
                )
            self._latest, self._time_s, self._targets = following, following[0].time_s, {}
            self._advanced += 1
        if self._time_s > time_s + self._tolerance_s:
            raise DataError(
                f"{self._where} has no output at time {time_s:g}; its next one is at "
                f"{self._time_s:g}. Write it at the times of the test data."
            )

    def latest(self, true: Output, box: Box, truth: Array) -> Array:
        """Return the latest output as the target of a box."""
        self._targets = self._targets or self._preparation(self._latest, true)
        return self._target(self._targets, box, truth)

    def _target(self, targets: Targets, box: Box, truth: Array) -> Array:
        target = targets[box.index]
        if isinstance(target, Dropped):
            raise unusable(target, self._where)
        if target.shape != truth.shape:
            raise DataError(
                f"{self._where} gives fields of the shape {target.shape}, but the test data "
                f"{truth.shape}. Only fields on the simulation's grid can be compared."
            )
        return target


class CoarseComparison:
    """Scores each simulation's first rollout, and the coarse solver at the same times.

    Later rollouts start again from the truth, which the solver does not.

    Args:
        series: One for each series of the test data.
        truth: Watches the test data.
        chain: The model's transforms.
        seed: Of the transforms.
        history: The number of input frames.
        step_s: The simulated time of a model step.
    """

    def __init__(
        self,
        series: Sequence[CoarseSeries],
        truth: TrueOutputs,
        chain: Sequence[Transform],
        *,
        seed: int,
        history: int,
        step_s: float,
    ) -> None:
        self.series = series
        self._truth = truth
        self._chain = chain
        self._seed = seed
        self._history = history
        self._step_s = step_s
        self._runs: dict[Hashable, _CoarseRun] = {}
        self._firsts: dict[Hashable, tuple[Hashable, int]] = {}  # trajectory and position, by box
        self._errors = defaultdict[int, list[Array]](list)  # by steps: (2, channels)

    @property
    def grid(self) -> tuple[int, ...]:
        """That of the solver."""
        return next(iter(self._runs.values())).grid

    @property
    def outputs_per_step(self) -> float:
        """How many outputs the solver writes during a model step."""
        return self._step_s / next(iter(self._runs.values())).interval_s

    def add(self, step: PlacedStep, index: int, inputs: Array, met: Sequence[Scored]) -> None:
        """Take a step of the series `index` with its "input", and the rollouts that have met it."""
        sample, box = step.sample, step.sample.box
        true = self._truth.until(sample.member, sample.time_s)
        place = step.simulation, box.index
        trajectory, first = self._firsts.setdefault(place, (step.trajectory, step.position))
        steps = step.position - first + 1
        if step.trajectory != trajectory or met[0].steps != steps:
            return
        scored = met[0]
        if step.simulation not in self._runs:
            self._runs[step.simulation] = self._begin(step, index, true, scored)
        run = self._runs[step.simulation]
        if steps == 1:
            run.score_start(box, inputs[: len(scored.truth)], scored.field.cells)
        else:
            run.check_start_state()  # all boxes have begun
        run.advance(sample.time_s, steps)
        model = np.mean([scored.field.vrmse(draw) for draw in scored.draws], axis=0)
        coarse = scored.field.vrmse(run.latest(true[-1], box, scored.truth))
        self._errors[steps].append(np.stack([model, coarse]))

    def _begin(
        self, step: PlacedStep, index: int, true: Sequence[Output], scored: Scored
    ) -> _CoarseRun:
        if index >= len(self.series):
            raise ConfigError(ONE_EACH)
        series, sample = self.series[index], step.sample
        start_s = sample.time_s - self._history * self._step_s
        start = min(reversed(true), key=lambda output: abs(output[0].time_s - start_s))
        run = _CoarseRun(series.outputs_of(sample.member), series.path, self._step_s)
        ways = preparations(self._chain, series.path, self._seed)
        run.begin(ways, start, true[-1], sample.box, scored)
        return run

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
            "grid": [*self.grid],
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

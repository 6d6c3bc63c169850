"""The cost of a model step in `billow evaluate`, beside that of the solvers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from workflow.commands.evaluation.coarse_solver import CoarseComparison
from workflow.commands.evaluation.trained import TrainedRun
from workflow.ingest.local.offline import ReadReport
from workflow.scoring.cost import StepCost, Timing
from workflow.state.liveness import read_summary
from workflow.system.output_timer import Pace
from workflow.system.progress import Progress


def _paces(reports: Sequence[ReadReport]) -> list[Pace]:
    """Return those of the configs that this command has simulated."""
    return [pace for report in reports for pace in report.paces.values()]


def with_simulation(cost: StepCost, reports: Sequence[ReadReport], trained: TrainedRun) -> StepCost:
    """Add the time of the test data's simulation, or else of the run's if it had the same grid.

    If the run has compared its own times, both are quoted, so that there is only one factor.
    """
    if paces := _paces(reports):
        return replace(cost, outputs=reports[-1].stride).with_paces(paces, reports[-1].stride)
    summary = None if trained.checkpoint.is_file() else read_summary(trained.folder)
    of_run = StepCost.from_stored((summary or {}).get("cost"))
    if of_run is None or (of_run.grid, of_run.outputs) != (cost.grid, cost.outputs):
        return replace(cost, from_files=bool(reports) or bool(of_run and of_run.from_files))
    if of_run.simulation is None:
        return replace(of_run, model=cost.model, from_files=bool(reports) or of_run.from_files)
    is_compared = not (of_run.model.doubt or of_run.simulation.doubt)
    model = _during_the_run(of_run.model) if is_compared else cost.model
    return replace(cost, model=model, simulation=_during_the_run(of_run.simulation))


def _during_the_run(timing: Timing) -> Timing:
    return timing._replace(on=", ".join(filter(None, [timing.on, "during the run"])))


def report_cost(
    cost: StepCost, comparison: CoarseComparison | None, screen: Progress
) -> dict[str, Any]:
    """Print the times, and return the contents of cost.json."""
    screen.print("\n".join(cost.sentences()))
    if comparison is None:
        return cost.to_stored()
    paces = _paces([one.report for one in comparison.series])
    alone = StepCost(grid=comparison.grid, outputs=cost.outputs, model=cost.model)
    coarse = alone.with_paces(paces, comparison.outputs_per_step)
    unknown = "The coarse solver's time is unknown. To have it measured, give it as a config."
    screen.print(coarse.comparison("coarse solver") if paces else unknown)
    return cost.to_stored() | {"coarse": coarse.to_stored()["simulation"]}

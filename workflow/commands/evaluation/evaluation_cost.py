"""The cost of a model step in `billow evaluate`, beside that of the solvers."""

from __future__ import annotations

import statistics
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


def _simulated_time(reports: Sequence[ReadReport], outputs: float) -> Timing | None:
    """Return the time for so many outputs of the configs that this command has simulated."""
    paces = [pace for report in reports for pace in report.paces.values()]
    if not paces:
        return None
    mean = Pace(statistics.fmean(pace.compute_s for pace in paces), paces[0].computed_on)
    return Timing.of_pace(mean, outputs)


def with_simulation(cost: StepCost, reports: Sequence[ReadReport], trained: TrainedRun) -> StepCost:
    """Add the time of the test data's simulation, or else of the run's if it had the same grid."""
    if simulated := _simulated_time(reports, cost.outputs):
        return replace(cost, simulation=simulated)
    summary = None if trained.checkpoint.is_file() else read_summary(trained.folder)
    of_run = StepCost.from_stored((summary or {}).get("cost"))
    is_alike = of_run is not None and (of_run.grid, of_run.outputs) == (cost.grid, cost.outputs)
    if of_run and is_alike and of_run.simulation:
        on = ", ".join(filter(None, [of_run.simulation.on, "during the run"]))
        return replace(cost, simulation=of_run.simulation._replace(on=on))
    from_files = bool(reports) or bool(of_run and of_run.from_files)
    return replace(cost, from_files=from_files)


def report_cost(
    cost: StepCost, comparison: CoarseComparison | None, screen: Progress
) -> dict[str, Any]:
    """Print the times, and return the contents of cost.json."""
    screen.print("\n".join(cost.sentences()))
    if comparison is None:
        return cost.to_stored()
    coarse = _simulated_time([one.report for one in comparison.series], comparison.outputs_per_step)
    unknown = "The coarse solver's time is unknown. To have it measured, give it as a config."
    screen.print(cost.compared_with("coarse solver", coarse) if coarse else unknown)
    return cost.to_stored() | {"coarse": coarse._asdict() if coarse else None}

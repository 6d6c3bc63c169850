"""Say what a run is going to train on, and warn where the parts of its config disagree."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress

from workflow.config.ensemble import EnsembleConfig, ParameterRange, advice_on_commas
from workflow.data.abilities import transform_abilities as abilities
from workflow.data.windows.steps import POSITIONS
from workflow.driver.planning.plan import Plan
from workflow.driver.planning.run_length import RunLength
from workflow.driver.planning.schedule_length import declared_length
from workflow.errors import ConfigError
from workflow.ingest import chain as chains
from workflow.ingest.ensemble.arguments import Arguments
from workflow.ingest.ensemble.design import Design
from workflow.ingest.ensemble.space import Axis
from workflow.system.plural import counted
from workflow.training.schedule_check import ESTIMATED, FIT, KEPT, ScheduleCheck

log = logging.getLogger(__name__)

MANY_BOXES = 64
SMALL_BOX_BYTES = 2**20
LISTED = 8  # values of a parameter
TRIED_STEPS = 10_000  # of a schedule; the run itself checks later ones


def describe_study(plan: Plan, length: RunLength) -> Iterator[str]:
    """Yield lines with the members, their parameters, and the expected samples and steps."""
    config = plan.config
    if (ensemble := config.source.ensemble) is not None:
        held_out = Design(config).count_held_out()
        yield f"ensemble: {counted(ensemble.size, 'member')}, {held_out} held out for validation"
        yield from (f"  {name}: {_describe_axis(axis)}" for name, axis in ensemble.axes.items())
    if arguments := Arguments.of(config).values:
        yield "fixed parameters: " + ", ".join(f"{n} {value:g}" for n, value in arguments.items())
    limit = f", at most {config.limits.max_steps} steps" if config.limits.max_steps else ""
    if length.samples is None:
        yield f"expected samples and steps: not known{limit} ({length.unknown})"
    elif length.steps is None:
        yield f"expected: {length.samples} training samples{limit}; {length.unknown}"
    else:
        yield f"expected: {length.samples} training samples, about {length.steps} steps"


def require_samples(length: RunLength) -> None:
    """Raise ConfigError if the outputs of the source would give no training sample."""
    if length.samples == 0:
        raise ConfigError(
            f"No output of the source would become a training sample.{length.dropped}"
        )


def _describe_axis(axis: Axis) -> str:
    if isinstance(axis, ParameterRange):
        kind = "whole numbers" if axis.integer else "values"
        spacing = ", spread logarithmically" * axis.log
        return f"{axis.count or 'any'} {kind} from {axis.min:g} to {axis.max:g}{spacing}"
    values = [*dict.fromkeys(axis)]
    if len(values) > LISTED and not any(isinstance(value, str) for value in values):
        return f"{len(values)} values from {min(values):g} to {max(values):g}"
    listed = ", ".join(map(str, values[:LISTED])) + ", ..." * (len(values) > LISTED)
    return f"only {listed}"


def check_study(plan: Plan, length: RunLength, *, resumed: bool = False) -> ScheduleCheck:
    """Log the warnings, and return what checks the schedule during the run."""
    config = plan.config
    if (ensemble := config.source.ensemble) is not None:
        _check_lists(ensemble)
        _check_inputs(plan, ensemble)
    if length.steps == 0 and not resumed:
        log.warning(
            "The run is expected to take no training step: it has only %s. Give it more data, or "
            "lower replay.batch_size or learners.count.",
            counted(length.samples or 0, "training sample"),
        )
    advice = FIT
    if plan.auto_steps:
        advice = ESTIMATED
    elif resumed:  # its config has a number, even if that was `auto`
        advice = KEPT
    planned = ScheduleCheck(plan.auto_steps or declared_length(config.learners.schedule), advice)
    if length.steps and planned.length:
        planned.compare(length.steps, is_all=length.steps != config.limits.max_steps)
    elif length.steps and config.learners.schedule:
        with suppress(Exception):  # the user's schedule may need the network's own parameters
            for step, rate in enumerate(plan.optimizer.rates(min(length.steps, TRIED_STEPS))):
                planned.add(step, rate)
    running = ScheduleCheck(planned.length, advice)
    running.has_warned = planned.has_warned
    return running


def check_box_sizes(plan: Plan, box_bytes: int) -> None:
    """Warn if a field comes in so many small boxes that the work for each one dominates."""
    boxes = plan.boxes_read or 0
    if chains.field_arrays(plan.chain) and boxes >= MANY_BOXES and 0 < box_bytes < SMALL_BOX_BYTES:
        log.warning(
            "Each output has %d boxes of %.3g kB, and each box becomes a sample, which is slow. "
            "Join them with transforms.fields:Assemble, or choose a few large source.tiles.",
            *(boxes, box_bytes / 1e3),
        )


def _check_lists(ensemble: EnsembleConfig) -> None:
    """Warn of lists that were probably meant as bounds, or are too long for the members."""
    for name, axis in ensemble.parameters.items():
        if not (isinstance(ensemble.members, int) and isinstance(axis, list)):
            continue
        where = f"source.ensemble.parameters.{name}"
        is_pair = len(axis) == len({*axis}) == 2 and {*map(type, axis)} <= {int, float}
        if is_pair and ensemble.size > 2:
            low, high = sorted(axis)
            log.warning(
                "%s: the %d members get only the two values %g and %g. For a range, write "
                '{"min": %g, "max": %g}. If you mean the two values, add "count": 2 to that.',
                *(where, ensemble.size, low, high, low, high),
            )
        elif len({*axis}) > ensemble.size:
            log.warning("%s: the %d members cannot use all its values.", where, ensemble.size)


def _check_inputs(plan: Plan, ensemble: EnsembleConfig) -> None:
    """Warn of parameters that vary, but that the model of a field cannot know."""
    if not chains.field_arrays(plan.chain) or any(map(_may_read_parameters, plan.chain)):
        return
    if POSITIONS in plan.model.needs() and ensemble.last_output:  # they may shape the mesh
        return
    taken = {"seed"}
    for stage in plan.chain:
        if {*stage.makes(), *abilities.taken_arrays(stage)} & plan.model.needs().keys():
            for names in abilities.parameter_names([stage]):
                taken.update(ensemble.ranges if names is None else names)
    axes = ensemble.axes.items()
    varied = (name for name, axis in axes if not isinstance(axis, list) or len({*axis}) > 1)
    if unused := [name for name in varied if name not in taken]:
        lists = (axis for name, axis in axes if name in unused and isinstance(axis, list))
        log.warning(
            "The members differ in %s, but the model never gets %s. That is right for what only "
            "sets the initial state. Pass any other to it with transforms.fields:Parameters.%s",
            ", ".join(unused),
            "these parameters" if unused[1:] else "this parameter",
            advice_on_commas([value for axis in lists for value in axis]),
        )


def _may_read_parameters(stage: object) -> bool:
    if abilities.supports(stage, abilities.WrapsFunction):
        return not getattr(stage, "takes_arrays", False)
    return type(stage).__module__.partition(".")[0] not in ("transforms", "workflow")

"""Read the length of `learners.schedule`, or set it to that of the run."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from workflow.config.loader import Config, read_run_config
from workflow.config.section import PlugIn
from workflow.data import plugins
from workflow.driver.planning.run_length import RunLength
from workflow.errors import ConfigError
from workflow.state.checkpoint import list_checkpoints

WHERE = "learners.schedule"
AUTO = "auto"
ENDS = ("total_steps", "T_max", "num_training_steps")  # arguments after which a schedule is over
LENGTHS = (*ENDS, "total_iters")  # that one may also end a warm-up
COUNT_S = 60.0


def with_schedule_length(
    config: Config, estimate: Callable[..., RunLength]
) -> tuple[Config, RunLength, int | None]:
    """Fill in a length that is `auto`, or required and left out.

    Returns:
        The config, the length of the run, and the steps of the schedule if they were filled in.
    """
    length, limit = estimate(), config.limits.max_steps

    def steps() -> int:
        nonlocal length
        if length.samples is None:
            length = estimate(within_s=COUNT_S, enough_steps=limit)
        if length.steps is None and limit is None:
            raise ConfigError(
                f"{WHERE} needs the number of steps, but {length.unknown}. Give the schedule its "
                "length, or set limits.max_steps."
            )
        return length.steps or limit or 1

    completed = _with_steps(config, steps)
    schedule = completed.learners.schedule
    is_auto = schedule != config.learners.schedule
    return completed, length, declared_length(schedule, LENGTHS) if is_auto else None


def with_earlier_length(config: Config, folder: Path) -> Config:
    """Give an `auto` schedule the length that it has in the run of a folder, if there is one."""
    if config.learners.schedule is None or not list_checkpoints(folder):
        return config
    steps = declared_length(read_run_config(folder).learners.schedule, LENGTHS)
    return _with_steps(config, lambda: steps) if steps else config


def _with_steps(config: Config, steps: Callable[[], int]) -> Config:
    if config.learners.schedule is None:
        return config
    schedule = _completed(config.learners.schedule, steps, 0)
    learners = config.learners.model_copy(update={"schedule": schedule})
    return config.model_copy(update={"learners": learners})


def _completed(spec: Any, steps: Callable[[], int], start: int) -> Any:
    if not (isinstance(spec, dict) and isinstance(spec.get("use"), str)):
        return spec  # building it reports the mistake
    if isinstance(parts := spec.get("schedulers"), list) and parts:
        first = len(parts) - 1 if "milestones" in spec else 0  # chained ones all last to the end
        start += _last_milestone(spec)
        completed = [_completed(part, steps, start) for part in parts[first:]]
        return spec | {"schedulers": [*parts[:first], *completed]}
    known = plugins.parameters_of(plugins.load(spec["use"], f"{WHERE}.use")) or {}
    for name in known.keys() & LENGTHS:
        is_one_cycle = spec["use"].endswith(":OneCycleLR") and "epochs" not in spec
        is_required = known[name].default is known[name].empty or is_one_cycle
        if spec.get(name, AUTO if is_required else None) == AUTO:
            spec = spec | {name: max(1, steps() - start)}
    return spec


def declared_length(spec: PlugIn | None, names: Sequence[str] = ENDS) -> int | None:
    """Return the step at which a valid schedule is over, if one of these arguments states it."""
    if not isinstance(spec, dict):
        return None
    if parts := spec.get("schedulers"):
        last = parts[-1:] if "milestones" in spec else parts
        length = max(declared_length(part, names) or 0 for part in last)
        return _last_milestone(spec) + length if length else None
    if isinstance(spec.get("epochs"), int) and isinstance(spec.get("steps_per_epoch"), int):
        return int(spec["epochs"] * spec["steps_per_epoch"])
    stated = (spec.get(name) for name in names)
    return next((int(value) for value in stated if isinstance(value, int | float)), None)


def _last_milestone(spec: PlugIn) -> int:
    match spec.get("milestones"):
        case [*_, int(last)]:
            return last
    return 0

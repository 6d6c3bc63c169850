"""Read the length of `learners.schedule`, or set it to that of the run."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from workflow import plugins
from workflow.config.loader import Config
from workflow.config.section import PlugIn
from workflow.driver.planning.run_length import RunLength
from workflow.errors import ConfigError

WHERE = "learners.schedule"
AUTO = "auto"
ENDS = ("total_steps", "T_max", "num_training_steps")  # arguments after which a schedule is over
LENGTHS = (*ENDS, "total_iters")  # that one may also end a warm-up
COUNT_S = 60.0


def with_schedule_length(
    config: Config, estimate: Callable[..., RunLength]
) -> tuple[Config, RunLength]:
    """Fill in a length that is `auto`, or required and left out. Also return that of the run."""
    length = estimate()

    def steps() -> int:
        nonlocal length
        limit = config.limits.max_steps  # never count then: the result would depend on the machine
        if length.samples is None and limit is None:
            length = estimate(within_s=COUNT_S)
        if length.steps is None and limit is None:
            raise ConfigError(
                f"{WHERE} needs the number of steps, but {length.unknown}. Give the schedule its "
                "length, or set limits.max_steps."
            )
        return length.steps or limit or 1

    if config.learners.schedule is None:
        return config, length
    schedule = _completed(config.learners.schedule, steps, 0)
    learners = config.learners.model_copy(update={"schedule": schedule})
    return config.model_copy(update={"learners": learners}), length


def _completed(spec: Any, steps: Callable[[], int], start: int) -> Any:
    if not (isinstance(spec, dict) and isinstance(spec.get("use"), str)):
        return spec  # building it reports the mistake
    if isinstance(parts := spec.get("schedulers"), list) and parts:
        last = _completed(parts[-1], steps, start + _last_milestone(spec))
        return spec | {"schedulers": [*parts[:-1], last]}
    known = plugins.parameters_of(plugins.load(spec["use"], f"{WHERE}.use")) or {}
    for name in known.keys() & LENGTHS:
        is_one_cycle = spec["use"].endswith(":OneCycleLR") and "epochs" not in spec
        is_required = known[name].default is known[name].empty or is_one_cycle
        if spec.get(name, AUTO if is_required else None) == AUTO:
            spec = spec | {name: max(1, steps() - start)}
    return spec


def declared_length(spec: PlugIn | None) -> int | None:
    """Return the step at which a valid schedule is over, if an argument states it."""
    if not isinstance(spec, dict):
        return None
    if parts := spec.get("schedulers"):
        length = declared_length(parts[-1])
        return length and _last_milestone(spec) + length
    if isinstance(spec.get("epochs"), int) and isinstance(spec.get("steps_per_epoch"), int):
        return int(spec["epochs"] * spec["steps_per_epoch"])
    return next((int(spec[name]) for name in ENDS if isinstance(spec.get(name), int | float)), None)


def _last_milestone(spec: PlugIn) -> int:
    match spec.get("milestones"):
        case [*_, int(last)]:
            return last
    return 0

"""Decide whether the learners aggregate their gradients themselves or send them to reducers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol, runtime_checkable

from workflow.averaging import Averaging, Cheapest, Direct
from workflow.averaging.traits import RuleTraits, reduces_by_column
from workflow.config.loader import Config
from workflow.data.protocols import Rule
from workflow.data.types import Array, Update
from workflow.errors import ConfigError


@runtime_checkable
class InPlaceLearner(Protocol):
    """See `TorchLearner.works_in_place`."""

    def works_in_place(self) -> bool: ...


@runtime_checkable
class CheckpointedReducer(Protocol):
    """The methods of a `reducer.use` class; see `learners.reducers.reducer.Reducer`."""

    def reduce(self, step: int, *gradients: Any) -> tuple[Mapping[str, Any], Update]: ...

    def state(self) -> Mapping[str, Array]: ...

    def load_state(self, state: Mapping[str, Array]) -> None: ...


def why_reducers(config: Config, rule: Rule) -> str:
    """Return the setting that needs reducers, or "" if the learners aggregate."""
    asked = config.reducer
    trusted = RuleTraits.of(rule).of_sums and not asked.votes
    settings = {
        "reducer.count": asked.count > 1,
        "reducer.replicas": asked.replicas > 1,
        "reducer.use": asked.use is not None,
        "reducer.tolerance": asked.tolerance is not None,
        "reducer.sends with a robust rule or voting": asked.sends == "weights" and not trusted,
        "a fault that targets the reducer": any(f.actor == "reducer" for f in config.faults),
    }
    return next((setting for setting, given in settings.items() if given), "")


def check_sharded_reducer(config: Config, reducer: Any, rule: Rule, averaging: Averaging) -> None:
    """Raise ConfigError if a `reducer.use` class cannot share its work among several reducers."""
    asked = config.reducer
    if asked.use is None or asked.count == 1:
        return
    problem = ""
    if not (reduces_by_column(reducer) and isinstance(reducer, CheckpointedReducer)):
        problem = (
            f"'{asked.use}' does not support that. It needs the methods reduce, state and "
            "load_state, and `by_column = True` in the class that defines reduce"
        )
    elif not RuleTraits.of(rule).by_column:
        problem = f"the rule {rule} needs whole gradients"
    elif not isinstance(averaging, Cheapest | Direct):
        problem = "reducer.averaging would give it partial sums"
    elif asked.compression is not None:
        problem = "reducer.compression would give it partial sums"
    if problem:
        raise ConfigError(
            f"reducer.count is {asked.count}, so each reducer calls the reducer.use class with one "
            f"chunk of every gradient, but {problem}. Remove reducer.count or reducer.use."
        )


def check_stages(config: Config, rule: Rule, learner: object, model: Any, optimizer: Any) -> None:
    """Raise ConfigError if pipeline stages cannot honour a setting, the model or the optimizer."""
    stages = config.learners.stages
    if stages is None:
        return
    from learners.learner import TorchLearner

    asked = config.reducer
    settings = {
        "a reducer.rule other than mean": not RuleTraits.of(rule).of_sums,
        "reducer.redundancy": asked.votes,
        "reducer.sends": asked.sends != "update",
        "reducer.compression": asked.compression is not None,
        "reducer.averaging": asked.averaging not in ("Cheapest", "Direct"),
        "reducer.attacks": bool(asked.attacks),
        "learners.use": learner is not TorchLearner,
        "learners.attacks": bool(config.learners.attacks),
    }
    given = (setting for setting, is_set in settings.items() if is_set)
    setting = next(given, why_reducers(config, rule))
    if setting:
        raise ConfigError(
            f"learners.stages cannot be combined with {setting}: stages trust each other, and "
            "average their gradients over their own connections. Remove one of the two."
        )
    if config.parts < config.learners.count:
        raise ConfigError(
            f"replay.micro_batches is {config.parts}, but each of the {config.learners.count} "
            "pipelines (learners.count) needs at least one."
        )
    from learners.stages.checks import check_model

    check_model(model, optimizer, stages)


def check_topology(config: Config, rule: Rule, averaging: Averaging) -> None:
    """Raise ConfigError if an option would have no effect, or could not be verified."""
    asked = config.reducer
    actors = why_reducers(config, rule)
    if asked.attacks and asked.replicas == 1:
        if actors:
            raise ConfigError(f"reducer.attacks needs reducer.replicas when used with {actors}.")
        if asked.compression is not None or not isinstance(averaging, Cheapest | Direct):
            raise ConfigError("reducer.attacks needs the direct all-reduce, without compression.")
        if not all(0 <= i < config.learners.count for i in asked.attacks):
            raise ConfigError(
                f"reducer.attacks names {sorted(asked.attacks)}, but the learners that aggregate "
                f"are numbered 0 to {config.learners.count - 1}."
            )
    options = {
        "reducer.averaging": not isinstance(averaging, Cheapest | Direct),
        "reducer.compression": asked.compression is not None,
    }
    for key in (key for key, given in options.items() if given and asked.count == 1):
        if actors:
            raise ConfigError(
                f"{key} has no effect: because of {actors}, all gradients go to one reducer. "
                "Remove one of the two, or set reducer.count to 2 or more."
            )
        if asked.votes:
            raise ConfigError(
                f"{key} cannot be combined with voting on the learners, because partial sums "
                "cannot be verified. Set reducer.count to 2 or more to use trusted reducers."
            )

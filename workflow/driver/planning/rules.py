"""Build the aggregation rule of a config, and check it."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

import numpy as np

from learners.reducers import NAMES
from learners.reducers.tolerance import with_tolerance
from workflow.averaging.traits import TOLERANCES, RuleTraits
from workflow.config.schema import ReducerConfig
from workflow.config.section import PlugIn
from workflow.data import plugins
from workflow.data.protocols import Rule
from workflow.errors import ConfigError, DataError

RULES = "learners.reducers"


def build_rule(reducer: ReducerConfig) -> Rule:
    """Return the rule. With voting, `max_byzantine` concerns the votes and not the rule."""
    stated = None if reducer.votes else reducer.max_byzantine
    if stated is None:
        rule = _build(reducer.rule)
    else:
        rule = with_tolerance(_build(_completed(reducer.rule, stated)), stated)
    if reducer.momentum and RuleTraits.of(rule).of_sums:
        raise ConfigError(
            "reducer.momentum has no effect on the mean. Remove it, or choose a robust "
            "reducer.rule. The optimizer's own momentum belongs in learners.optimizer."
        )
    return rule


def _completed(spec: Any, max_byzantine: int) -> Any:
    """Add the tolerance to a plug-in that leaves it out, and to the rules that it wraps."""
    if not (isinstance(spec, Mapping) and isinstance(spec.get("use"), str)):
        return spec
    completed = {key: _completed(value, max_byzantine) for key, value in spec.items()}
    kind = plugins.load(spec["use"], "reducer.rule.use")
    if isinstance(kind, type) and dataclasses.is_dataclass(kind) and not spec.keys() & TOLERANCES:
        names = {field.name for field in dataclasses.fields(kind) if field.init}
        completed |= dict.fromkeys(names.intersection(TOLERANCES), max_byzantine)
    return completed


def _build(spec: str | PlugIn) -> Rule:
    if isinstance(spec, str) and ":" not in spec:
        if spec not in NAMES:
            raise ConfigError(
                f"reducer.rule: '{RULES}' has no "
                f"{plugins.show(spec)}.{plugins.suggest_name(spec, NAMES)} To set a rule's fields, "
                f"write {{use: package.module:Name, ...}}."
            )
        spec = f"{RULES}:{spec}"
    if isinstance(spec, str):
        rule = plugins.load(spec, "reducer.rule")
    else:
        rule = plugins.build(spec, "reducer.rule")
    if not callable(rule) or isinstance(rule, type):
        raise ConfigError(
            f"reducer.rule: '{spec}' is not a rule (k, d) -> (d,). Use one of {', '.join(NAMES)}, "
            "or {use: package.module:Name, ...}."
        )
    return rule  # type: ignore[no-any-return]


def check_rule(rule: Rule, gradients: int) -> None:
    """Check that the rule produces an update when all gradients of a step arrive."""
    try:
        rule(np.zeros((gradients, 1), dtype=np.float32))
    except DataError as e:
        raise ConfigError(
            f"reducer.rule cannot produce an update from {gradients} gradients per step: {e}"
        ) from e

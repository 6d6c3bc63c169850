"""Set up a rule for the number of Byzantine learners that `reducer.max_byzantine` states."""

from __future__ import annotations

import copy
from dataclasses import dataclass, is_dataclass, replace
from typing import Any

import numpy as np

from learners import reducers
from learners.reducers.gram_rules import GramRule, fit_rule
from learners.reducers.mixing import kappa_of, reduce_tolerance
from learners.reducers.rules import check_gradient_count
from workflow.averaging.traits import RuleTraits, declared_tolerances, tolerated_faults
from workflow.data.protocols import Rule
from workflow.data.types import Array
from workflow.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class Tolerating(GramRule):
    """States f for a rule that does not, such as the median. Requires k > 2f gradients."""

    rule: Rule
    max_byzantine: int

    @property
    def by_column(self) -> bool:
        return bool(getattr(self.rule, "by_column", False))

    def __call__(self, gradients: Array) -> Array:
        check_gradient_count(gradients, more_than=2 * self.max_byzantine, rule=self)
        return self.rule(gradients)

    def for_gram(self, gram: Array) -> Rule:
        check_gradient_count(gram, more_than=2 * self.max_byzantine, rule=self)
        return fit_rule(self.rule, gram)

    def kappa(self, gradients: int, max_byzantine: int) -> float:
        return kappa_of(self.rule, gradients, max_byzantine)


def with_tolerance(rule: Rule, max_byzantine: int) -> Rule:
    """Return the rule for so many Byzantine learners.

    Raises:
        ConfigError: It is the mean, or its own settings tolerate fewer.
    """
    if RuleTraits.of(rule).of_sums:
        raise ConfigError(
            "reducer.max_byzantine has no effect on the mean without voting. Remove it, or set "
            "rule: mixed_trimmed_mean or redundancy: 3."
        )
    preset: Rule = _with_presets_for(rule, max_byzantine)
    part: Any = preset
    while part is not None:
        for name, count in declared_tolerances(part).items():
            if count < max_byzantine:
                raise ConfigError(
                    f"reducer.max_byzantine is {max_byzantine}, but {type(part).__name__} in "
                    f"reducer.rule has {name}: {count}. Remove one of the two."
                )
        part = getattr(part, "rule", None)
    if tolerated_faults(preset) == max_byzantine:
        return preset
    return Tolerating(rule=preset, max_byzantine=max_byzantine)


def rule_for_remaining(rule: Rule, *, remaining: int, gone: int) -> Rule:
    """Return the rule for the gradients that remain when some are rejected or absent.

    Those may have been honest, so the tolerance is lowered only as far as the rule needs.
    """
    if not gone or not is_dataclass(type(rule)):
        return rule
    lowered: Rule = rule
    for fewer in range(gone + 1):
        lowered = reduce_tolerance(rule, fewer)
        if accepts_count(copy.deepcopy(lowered), remaining):  # a user's rule may keep state
            break
    return lowered


def accepts_count(rule: Rule, gradients: int) -> bool:
    """Return whether the rule produces an update from this many gradients."""
    try:
        some = np.arange(1, gradients + 1, dtype=np.float32)[:, None]
        return bool(np.isfinite(rule(some)).all())
    except Exception:  # a plug-in may raise anything when it has too few gradients
        return False


def _with_presets_for(rule: Any, max_byzantine: int) -> Any:
    """Change the tolerance of the rules that a config gives by their names."""
    changes: dict[str, Any] = {}
    if any(rule is getattr(reducers, name) for name in reducers.NAMES):
        changes = dict.fromkeys(declared_tolerances(rule), max_byzantine)
    if is_dataclass(type(rule)) and hasattr(rule, "rule"):
        changes["rule"] = _with_presets_for(rule.rule, max_byzantine)
    return replace(rule, **changes) if changes else rule

"""What the step engine needs to know about an aggregation rule or a `reducer.use` class."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from workflow.data.protocols import Rule

TOLERANCES = ("max_byzantine", "trim")  # see `declared_tolerances`


@dataclass(frozen=True, kw_only=True)
class RuleTraits:
    """The optional attributes of a rule, which may be any callable, with their defaults.

    Attributes:
        by_column: It works coordinate by coordinate.
        of_sums: It is the mean, so it can be computed from partial sums.
        uses_gram: It works coordinate by coordinate once it has the gradients' inner products.
        tolerated_faults: The number of Byzantine gradients that it is set up for, if it says so.
    """

    by_column: bool
    of_sums: bool
    uses_gram: bool
    tolerated_faults: int | None

    @classmethod
    def of(cls, rule: Rule) -> RuleTraits:
        return cls(
            by_column=bool(getattr(rule, "by_column", False)),
            of_sums=bool(getattr(rule, "of_sums", False)),
            uses_gram=_uses_gram(rule),
            tolerated_faults=tolerated_faults(rule),
        )

    @property
    def is_divisible(self) -> bool:
        """Whether each aggregator needs only a chunk of the gradients."""
        return self.by_column or self.uses_gram

    def faults_among(self, learners: int) -> int:
        """Return how many of so many learners may be Byzantine."""
        if self.of_sums:
            return 0
        minority = (learners - 1) // 2
        return minority if self.tolerated_faults is None else min(minority, self.tolerated_faults)


def _uses_gram(rule: object) -> bool:
    """See `learners.reducers.gram_rules`. This does not extend to a subclass's own `__call__`."""
    if getattr(rule, "by_column", False):
        return False
    for methods in map(vars, type(rule).__mro__):
        if "for_gram" in methods:
            wrapped = getattr(rule, "rule", None)
            return wrapped is None or RuleTraits.of(wrapped).is_divisible
        if callable(methods.get("weights")):
            return True
        if "__call__" in methods:
            break
    return False


def declared_tolerances(rule: object) -> dict[str, int]:
    """Return the attributes in which a rule states how many Byzantine gradients it tolerates."""
    return {name: getattr(rule, name) for name in TOLERANCES if hasattr(rule, name)}


def tolerated_faults(rule: object) -> int | None:
    """Return the number of Byzantine gradients that a rule tolerates, if it declares one."""
    return next(iter(declared_tolerances(rule).values()), None)


class Division(enum.Enum):
    """How several reducers share the work of a step."""

    ANY_CHUNK = enum.auto()  # they hold no state, so those that respond divide the gradients
    FIXED_CHUNKS = enum.auto()  # each calls a `reducer.use` class, always with the same chunk


def reduces_by_column(reducer: object) -> bool:
    """Return whether a `reducer.use` class may be called with a chunk of each gradient.

    It says so with `by_column = True`, which does not extend to a subclass's own `reduce`.
    """
    if not isinstance(reducer, type):
        return False
    for base in reducer.__mro__:
        if "by_column" in vars(base):
            return bool(vars(base)["by_column"])
        if "reduce" in vars(base):
            break
    return False

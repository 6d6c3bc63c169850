"""What the step engine needs to know about an aggregation rule."""

from __future__ import annotations

from dataclasses import dataclass

from workflow.protocols import Rule, Weighing


@dataclass(frozen=True, kw_only=True)
class RuleTraits:
    """The optional attributes of a rule, which may be any callable, with their defaults.

    Attributes:
        by_column: It works coordinate by coordinate.
        of_sums: It is the mean, so it can be computed from partial sums.
        weighs: It is a weighted sum whose weights follow from the gradients' inner products.
        tolerated_faults: The number of Byzantine gradients that it is set up for, if it says so.
    """

    by_column: bool
    of_sums: bool
    weighs: bool
    tolerated_faults: int | None

    @classmethod
    def of(cls, rule: Rule) -> RuleTraits:
        return cls(
            by_column=bool(getattr(rule, "by_column", False)),
            of_sums=bool(getattr(rule, "of_sums", False)),
            weighs=isinstance(rule, Weighing),
            tolerated_faults=tolerated_faults(rule),
        )


def declared_tolerances(rule: object) -> dict[str, int]:
    """Return the attributes in which a rule states how many Byzantine gradients it tolerates."""
    # Users' rules may still call it `liars`, as the built-in rules of earlier releases did.
    count = "max_byzantine" if hasattr(rule, "max_byzantine") else "liars"
    return {name: getattr(rule, name) for name in (count, "trim") if hasattr(rule, name)}


def tolerated_faults(rule: object) -> int | None:
    """Return the number of Byzantine gradients that a rule tolerates, if it declares one."""
    return next(iter(declared_tolerances(rule).values()), None)

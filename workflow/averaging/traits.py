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
            tolerated_faults=getattr(rule, "liars", getattr(rule, "trim", None)),
        )

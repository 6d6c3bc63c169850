"""Compare a user's own quantities, such as an ignition delay, between rollouts and the data."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from workflow.data.contract import DataContract
from workflow.data.named_fields import NamedFields
from workflow.data.types import Array
from workflow.data.windows.steps import TARGET
from workflow.system.plural import counted
from workflow.system.tracebacks import describe_error

KEY = "validation.quantities"
TIME = "time"


class Comparison(NamedTuple):
    """One quantity over some rollouts.

    Attributes:
        model: The median of the model's values.
        solver: That of the data's.
        error: The median of their differences, relative to the data's values.
        worst: The largest of those.
        rollouts: Those for which the data has a value.
    """

    model: float
    solver: float
    error: float
    worst: float
    rollouts: int

    def sentence(self, name: str) -> str:
        worst = f"at worst {100 * self.worst:.3g} %"
        if math.isinf(self.worst):
            worst = "but some have no finite error"
        return (
            f"{name} is {self.model:.4g} against the solver's {self.solver:.4g}, and off by "
            f"{100 * self.error:.3g} % (medians of {counted(self.rollouts, 'rollout')}; {worst})."
        )

    @classmethod
    def from_stored(cls, stored: Mapping[str, Any]) -> Comparison:
        """JSON has null for what is not finite."""
        model, solver, error, worst = (
            math.inf if stored[name] is None else float(stored[name]) for name in cls._fields[:4]
        )
        return cls(model, solver, error, worst, int(stored["rollouts"]))


@dataclass(frozen=True)
class Quantities:
    """The import paths of a run's functions, and the description of its data."""

    functions: Sequence[str]
    contract: DataContract


class _Series(NamedTuple):
    steps: list[int]
    model: list[Array]
    solver: list[Array]


class QuantityWatch:
    """Keeps the states of each rollout until it ends.

    Attributes:
        notes: Sentences on functions that have failed, or have had no value.
    """

    def __init__(self, quantities: Quantities | None) -> None:
        self._quantities = quantities if quantities and quantities.functions else None
        self._running: dict[Hashable, _Series] = {}
        self._values = defaultdict[str, list[tuple[float, float]]](list)
        self.notes: list[str] = []

    def add(self, rollout: Hashable, steps: int, start: Array, model: Array, solver: Array) -> None:
        """Take the states (channels, *grid) after some steps from a start."""
        if self._quantities is not None:
            series = self._running.setdefault(rollout, _Series([0], [start], [start]))
            series.steps.append(steps)
            series.model.append(model)
            series.solver.append(solver)

    def end(self, rollout: Hashable) -> None:
        """Apply the functions to a rollout."""
        series = self._running.pop(rollout, None)
        if series is None or self._quantities is None:
            return
        from workflow.data import plugins  # the page only reads verdicts

        contract = self._quantities.contract
        step_s = contract.stride * contract.step[1] if contract.step else 0.0
        for use in self._quantities.functions:
            try:
                fields = NamedFields(contract, [one.label for one in contract.channels([TARGET])])
                function = plugins.load(use, KEY)
                model, solver = (
                    float(
                        function(
                            {TIME: np.multiply(series.steps, step_s or 1.0)}
                            | fields.split(np.array(states, np.float64))
                        )
                    )
                    for states in (series.model, series.solver)
                )
            except Exception as e:  # the user's code may raise anything
                self.notes.append(f"{_name_of(use)} has failed: {describe_error(e)[:200]}")
                continue
            self._values[use] += [(model, solver)] * math.isfinite(solver)

    @np.errstate(all="ignore")
    def comparisons(self) -> dict[str, Comparison]:
        """Return the results of the rollouts that have ended."""
        found = {}
        for use, pairs in self._values.items():
            if not pairs:
                self.notes.append(f"{_name_of(use)} has no finite value for the solver's data.")
                continue
            model, solver = np.nan_to_num(pairs, nan=np.inf, posinf=np.inf, neginf=-np.inf).T
            errors = np.where(model == solver, 0, abs((model - solver) / solver))
            medians = (float(np.median(values)) for values in (model, solver, errors))
            found[_name_of(use)] = Comparison._make([*medians, float(errors.max()), len(pairs)])
        return found


def _name_of(use: str) -> str:
    return use.rpartition(":")[2]

"""The errors of each simulation beside its parameters, for validation and `billow evaluate`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np

from workflow.data.types import Array, Sample

EVENT = "validation/members"


class Origin(NamedTuple):
    """The simulation that a sample comes from, and its time there."""

    simulation: str
    parameters: Mapping[str, float]
    time_s: float

    @classmethod
    def of(cls, sample: Sample) -> Origin:
        name = f"member {sample.member.index}" if sample.member else sample.stream
        return cls(name, sample.parameters, sample.time_s)

    def __str__(self) -> str:
        values = (f"{name} {value:.4g}" for name, value in self.parameters.items())
        time = [] if np.isnan(self.time_s) else [f"time {self.time_s:g}"]
        return ", ".join([self.simulation, *time, *values])


def by_member(scores: Iterable[tuple[Origin, Mapping[str, Array]]]) -> list[dict[str, Any]]:
    """Average the "parameters" and the "errors" of samples by "simulation". NaN is left out."""
    groups = defaultdict(list)
    for origin, errors in scores:
        groups[origin.simulation].append((origin.parameters, errors))
    return [
        {
            "simulation": name,
            "parameters": _means([parameters for parameters, _ in group]),
            "errors": _means([errors for _, errors in group]),
        }
        for name, group in groups.items()
    ]


def varied_parameters(members: Iterable[Mapping[str, float]]) -> list[str]:
    """Return the names of the parameters that differ between members."""
    values = defaultdict(set)
    for parameters in members:
        for name, value in parameters.items():
            values[name].add(value)
    return [name for name in values if len(values[name]) > 1]


def _means(rows: Sequence[Mapping[str, Any]]) -> dict[str, float]:
    columns = defaultdict[str, list[float]](list)
    for row in rows:
        for name, values in row.items():
            columns[name] += [value for value in np.ravel(values).tolist() if value == value]
    # A constant stays exact, so that it does not seem to vary.
    return {n: fmean(some) if len({*some}) > 1 else some[0] for n, some in columns.items() if some}

"""A stage that gives a chain of fields the checks of a time window if it has none."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from workflow.data.protocols import Transform
from workflow.data.types import Array, Dropped, Frame
from workflow.data.windows import TimeWindows
from workflow.ingest.chain.description import field_arrays, time_windows


@dataclass(frozen=True)
class FieldCheck:
    """The last stage of a field chain without a time window. It checks frames in stream order."""

    reads_only_needs = True
    draws = False

    @cached_property
    def windows(self) -> TimeWindows:
        return TimeWindows(length=1)

    def needs(self) -> tuple[str, ...]:
        return ()

    def makes(self) -> Mapping[str, None]:
        return {}

    def stack(self, frame: Frame) -> dict[str, Array]:
        return {}

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame | Dropped:
        window = self.windows.add(frame, np.empty(0))
        return replace(window, by="FieldCheck") if isinstance(window, Dropped) else frame


def with_field_check(chain: Sequence[Transform]) -> tuple[Transform, ...]:
    """Return a chain that has time windows if it has fields."""
    if field_arrays(chain) and time_windows(chain) is None:
        return (*chain, FieldCheck())
    return tuple(chain)

"""Whether a spectrum has a step where the light of a stream ends."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from workflow.errors import ConfigError
from workflow.plugins import MAX_SIZE, at_most
from workflow.types import Array, Frame

NEAR = 2  # differences of neighbours on either side of the edge that may hold the step
USUAL = 1e-3  # a flat spectrum's change between neighbours [ln]


@dataclass(frozen=True, kw_only=True)
class Edge:
    """Makes `name` (1,): how steep a spectrum is between frequencies at - 1 and at [ln].

    A simulation samples the light of a particle only up to a frequency that depends on its speed
    towards the observer. The light of a stream therefore ends at a frequency that is known
    beforehand. The light of one step is rough, but smooth from one frequency to the next, unless a
    stream ends there: the largest change between neighbours at this edge, over the median change
    within `reach` of it, tells that there is such a stream, however bright the others are.
    """

    of: str  # a logarithmic spectrum (length,) that an earlier stage made
    length: int
    at: int  # the first frequency that the stream's light lacks
    reach: int = 25
    name: str = "edge"

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "length", "reach")
        if not NEAR < self.reach <= min(self.at, self.length - self.at):
            raise ConfigError(
                f"Edge: wanted {NEAR} < reach <= at <= length - reach, got reach {self.reach}, at "
                f"{self.at}, length {self.length}."
            )

    def needs(self) -> tuple[str, ...]:
        return ()

    def takes(self) -> Mapping[str, tuple[int, ...]]:
        return {self.of: (self.length,)}

    def makes(self) -> Mapping[str, tuple[int, ...]]:
        return {self.name: (1,)}

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        found = self.measure(frame.arrays[self.of])
        return dataclasses.replace(frame, arrays={**frame.arrays, self.name: found})

    def measure(self, spectrum: Array) -> Array:
        """(1,) float32."""
        near = spectrum[self.at - self.reach : self.at + self.reach].astype(np.float64)
        changes = np.abs(np.diff(near))
        step = changes[self.reach - 1 - NEAR : self.reach + NEAR].max()
        usual = np.median(changes)
        return np.array([np.log((step + USUAL) / (usual + USUAL))], np.float32)

"""Detect the step in a spectrum at the cutoff frequency of a plasma flow."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from workflow.data.plugins import MAX_SIZE, at_most
from workflow.data.types import Array, Frame
from workflow.errors import ConfigError

NEAR = 2  # differences on each side of the edge that may contain the step
USUAL = 1e-3  # typical change between adjacent frequencies of a flat spectrum [ln]


@dataclass(frozen=True, kw_only=True)
class Edge:
    """Measure the step in a log spectrum between frequency indices `at - 1` and `at`.

    A simulation samples a particle's radiation only up to a frequency that depends on its velocity
    towards the observer, so each plasma flow has a known cutoff. A single-step spectrum is noisy
    but varies smoothly between adjacent frequencies, except at a cutoff. The output is ln(largest
    change at the edge / median change nearby), which reveals a flow however bright the others are.

    Attributes:
        of: Name of a log spectrum (length,) from an earlier transform.
        length: Number of frequencies.
        at: Index of the first frequency beyond the cutoff.
        reach: Frequencies on each side that are used for the median.
        name: Name of the output array, (1,) float32.
    """

    of: str
    length: int
    at: int
    reach: int = 25
    name: str = "edge"

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "length", "reach")
        if not NEAR < self.reach <= min(self.at, self.length - self.at):
            raise ConfigError(
                f"Edge requires {NEAR} < reach <= at <= length - reach, got reach {self.reach}, at "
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
        """Return the edge strength of a spectrum (length,) as (1,) float32."""
        near = spectrum[self.at - self.reach : self.at + self.reach].astype(np.float64)
        changes = np.abs(np.diff(near))
        step = changes[self.reach - 1 - NEAR : self.reach + NEAR].max()
        usual = np.median(changes)
        return np.array([np.log((step + USUAL) / (usual + USUAL))], np.float32)

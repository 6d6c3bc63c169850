"""The last stage of a chain whose model asks for a context. A run adds it by itself."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from transforms.fields import Coarsen, Crop, Patch, _FieldStage, autoregressive_stage
from workflow.data.abilities.context_arrays import HISTORY, PARAMETER, SPACING, TIME, TIME_STEP
from workflow.data.contract.off_grid import is_off_grid
from workflow.data.protocols import Transform
from workflow.data.types import Array, Frame
from workflow.data.windows.steps import TARGET


@dataclass(frozen=True, kw_only=True)
class AddContext(_FieldStage):
    """Add the time and its step, the cell size and the parameters; see `abilities.context_arrays`.

    Attributes:
        history: Frames of the target at the start of the input.
        coarsening: The simulation's cells per cell of a sample, along every axis or along each.
        cropped: Whether a sample covers only a part of its box.
    """

    keeps_references = True

    history: int = 0
    coarsening: tuple[int, ...] = (1,)
    cropped: bool = False

    @classmethod
    def after(cls, chain: Sequence[Transform]) -> AddContext:
        """Return the stage that describes the samples of a chain."""
        window = autoregressive_stage(chain)
        factors = [np.asarray(stage.factor) for stage in chain if isinstance(stage, Coarsen)]
        return cls(
            history=window.history if window else 0,
            coarsening=tuple(np.atleast_1d(math.prod(factors)).tolist()),
            cropped=any(isinstance(stage, Crop | Patch) for stage in chain),
        )

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        targets = frame.targets
        times_s = (targets.start_s, *targets.times_s) if targets else (math.nan, frame.time_s)
        steps = len(times_s) - 1
        parameters = targets.parameters if targets and steps > 1 else [frame.parameters]
        by_step = {
            TIME: np.array(times_s[1:], np.float64)[:, None],
            TIME_STEP: np.diff(times_s)[:, None],
            SPACING: np.tile(self._spacing_m(frame), (steps, 1)),
            HISTORY: np.full((steps, 1), float(self.history)),
        }
        for name in sorted(frame.parameters):
            values = [[known.get(name, math.nan)] for known in parameters]
            by_step[PARAMETER + name] = np.array(values, np.float64)
        added = {name: array if steps > 1 else array[0] for name, array in by_step.items()}
        return replace(frame, arrays={**frame.arrays, **added})

    def _spacing_m(self, frame: Frame) -> Array:
        """Return the cell size in array order, or NaN if a user's transform changed the grid."""
        domain = frame.box.domain
        if domain is None or not domain.spacing_m or is_off_grid(frame, TARGET):
            return np.full(1, np.nan)
        spacing_m = np.multiply(domain.spacing_m[::-1], self.coarsening, dtype=np.float64)
        if TARGET in frame.arrays and not self.cropped:
            grid = frame.arrays[TARGET].shape[-len(spacing_m) :]
            expected = np.divide(frame.box.extent[::-1], self.coarsening)
            # A staggered field may have one more point.
            if len(grid) != len(expected) or np.abs(grid - expected).max() > 1:
                spacing_m[:] = np.nan
        return spacing_m

"""Assign samples to the folds of a cross-validation."""

from __future__ import annotations

import dataclasses
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

import numpy as np

from workflow.data.plugins import MAX_SIZE, at_most
from workflow.data.types import Frame
from workflow.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class Fold:
    """Label each sample with its fold, for `learners.posterior:CalibratedInversion`.

    Attributes:
        folds: Number of folds.
        by: Keep the samples of one "box" or one "iteration" together. Consecutive outputs of a box
            are alike, so use "iteration" only if there are fewer boxes than folds. A box that
            spans the whole grid is always split by iteration, or by member in an ensemble.
        name: Name of the output array, (folds,) float32. It is one-hot, so the largest entry
            identifies the fold after normalisation too.
    """

    folds: int = 4
    by: Literal["box", "iteration"] = "box"
    name: str = "fold"

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "folds")
        if self.folds < 2:
            raise ConfigError(f"Fold.folds must be at least 2, got {self.folds}.")

    def needs(self) -> tuple[str, ...]:
        return ()

    def makes(self) -> Mapping[str, tuple[int, ...]]:
        return {self.name: (self.folds,)}

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        box = frame.box
        member = frame.member
        whole_domain = member is None and box.domain is not None and box.extent == box.domain.shape
        if self.by == "iteration" or (whole_domain and not box.tile):
            # Iterations are multiples of the output period, so they are hashed.
            group = zlib.crc32(b"%d" % frame.iteration)
        else:
            group = box.index + (member.index if member else 0)
        label = (np.arange(self.folds) == group % self.folds).astype(np.float32)
        return dataclasses.replace(frame, arrays={**frame.arrays, self.name: label})

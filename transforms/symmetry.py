"""Augment samples with the mirror symmetries of a simulation."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar

import numpy as np

from workflow.data.abilities.transform_abilities import (
    HasWindows,
    Remembers,
    supports,
    taken_arrays,
)
from workflow.data.protocols import Transform
from workflow.data.types import Array, Frame
from workflow.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class Mirror:
    """Reflect half of the samples, chosen at random. Use one transform per mirror plane.

    The mirror image must be as likely as the original, and all arrays must be reflected together.
    A spectrum observed within the mirror plane is unchanged; swap any other with that of the
    mirrored direction, or the model cannot use it to tell the two images apart. `billow evaluate`
    leaves this transform out.

    Attributes:
        columns: Columns of `array` that change sign, such as [0, 3] for u_x and its change.
        positions: Columns that hold a position in the box, which changes from x to 1 - x.
        swap: Pairs of arrays that change places, such as {ahead: behind}.
        array: Name of a cloud (points, features) from an earlier transform.
    """

    augments: ClassVar[bool] = True

    columns: tuple[int, ...]
    positions: tuple[int, ...] = ()
    swap: Mapping[str, str] = field(default_factory=dict)
    array: str = "particles"

    def __post_init__(self) -> None:
        named = [*self.columns, *self.positions]
        if min(named, default=-1) < 0 or len(set(named)) < len(named):
            raise ConfigError(
                f"Mirror.columns and positions must be distinct column indices >= 0, got {named}."
            )
        if len(self.takes()) != 1 + 2 * len(self.swap):
            raise ConfigError(
                f"Mirror.swap must name each array once, and not '{self.array}', got "
                f"{dict(self.swap)}."
            )

    @property
    def reflected_columns(self) -> tuple[int, ...]:
        return (*self.columns, *self.positions)

    def needs(self) -> tuple[str, ...]:
        return ()

    def takes(self) -> Mapping[str, tuple[int, ...] | None]:
        return {self.array: (-1, -1), **dict.fromkeys([*self.swap, *self.swap.values()])}

    def makes(self) -> Mapping[str, tuple[int, ...]]:
        return {}

    def check_place(self, chain: Sequence[Transform]) -> None:
        """Refuse a later stage that would combine reflected frames with unreflected ones."""
        for later in chain[chain.index(self) + 1 :]:
            used = self.takes().keys() & {*later.needs(), *taken_arrays(later)}
            if used and (supports(later, HasWindows) or supports(later, Remembers)):
                raise ConfigError(
                    f"Mirror reflects each frame at random, but {type(later).__name__} then "
                    f"combines '{min(used)}' of several frames. Move Mirror after it, or remove it."
                )

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        image = self.reflect(frame.arrays)  # always, so that the first sample shows a mistake
        return dataclasses.replace(frame, arrays=image) if rng.random() < 0.5 else frame

    def reflect(self, arrays: Mapping[str, Array]) -> dict[str, Array]:
        """Return the mirror image of a sample's arrays; raise ConfigError if they do not fit."""
        cloud = arrays[self.array].copy()
        last = max([*self.columns, *self.positions])
        if last >= cloud.shape[-1]:
            raise ConfigError(
                f"Mirror names column {last}, but '{self.array}' has columns 0 to "
                f"{cloud.shape[-1] - 1}."
            )
        cloud[..., [*self.columns, *self.positions]] *= -1
        cloud[..., [*self.positions]] += 1
        image = {**arrays, self.array: cloud}
        for first, second in self.swap.items():
            if arrays[first].shape != arrays[second].shape:
                raise ConfigError(
                    f"Mirror.swap needs arrays of one shape, but '{first}' has "
                    f"{arrays[first].shape} and '{second}' has {arrays[second].shape}."
                )
            image[first] = arrays[second]
            image[second] = arrays[first]
        return image

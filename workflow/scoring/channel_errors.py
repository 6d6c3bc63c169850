"""The error of each channel in its own scale, in which a trace channel counts like any other."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from workflow.data.abilities.transform_abilities import DescribesChannels, supports
from workflow.data.scaling import WIDTH, Scaling
from workflow.data.types import Array

MOST_CELLS = 2**14  # of a field, that are compared
MOST_NAMED = 12  # channels in a sentence


class ChannelScales(NamedTuple):
    """How the training data varies in each channel, over all cells, outputs and simulations."""

    mean: Array
    scaling: Scaling

    @classmethod
    def of(
        cls, normaliser: object, moments: Mapping[str, Array], name: str
    ) -> ChannelScales | None:
        """Return those of an array, if it is normalised by channel."""
        if not (supports(normaliser, DescribesChannels) and moments.get(f"{name}/axes")):
            return None
        return cls(moments[f"{name}/mean"], normaliser.complete_scaling(name, moments))

    @property
    def spread(self) -> Array:
        """The standard deviation, or a quarter of the range of a fixed scaling."""
        return self.scaling.width / WIDTH


class ChannelErrors:
    """Collects RMS errors after the normaliser's scaling, as shares of each channel's range.

    Without a fixed scaling, that range is four standard deviations.
    """

    def __init__(self, scales: ChannelScales | None) -> None:
        self._scales = scales
        self._squares: list[Array] = []

    def add(self, prediction: Array, truth: Array) -> None:
        """Take two fields (channels, *grid). NaN marks the truth's invalid cells."""
        if self._scales is None or len(truth) != len(self._scales.mean):
            return
        own, true = (
            self._scales.scaling.normalise(some_cells(field).astype(np.float64))
            for field in (prediction, truth)
        )
        is_valid = ~np.isnan(true)
        squares = np.where(np.isnan(own), np.inf, np.square((own - true) / WIDTH))
        self._squares.append(squares.sum(axis=1, where=is_valid) / is_valid.sum(axis=1))

    def by_name(self, names: Sequence[str]) -> dict[str, float]:
        """Return the errors, the worst first. There are none without a scale."""
        if not self._squares:
            return {}
        squares = np.ma.masked_where(np.isnan(self._squares), self._squares)
        errors = np.sqrt(squares.mean(axis=0).filled(np.nan))
        scored = (i for i in np.argsort(-errors).tolist() if not np.isnan(errors[i]))
        return {channel_name(names, i): float(errors[i]) for i in scored}


def some_cells(field: Array, most: int = MOST_CELLS) -> Array:
    """Return evenly spaced cells of a field (channels, *grid), as (channels, cells)."""
    grid = field.shape[1:]
    stride = math.ceil((math.prod(grid) / most) ** (1 / max(1, len(grid)))) | 1
    return np.asarray(field[:, *[slice(None, None, stride)] * len(grid)]).reshape(len(field), -1)


def channel_name(names: Sequence[str], channel: int) -> str:
    return names[channel] if channel < len(names) else f"channel {channel}"


def describe_errors(errors: Mapping[str, float]) -> str:
    """Return a sentence on the result of `ChannelErrors.by_name`, if there are several."""
    if len(errors) < 2:
        return ""
    (worst, error), *others = errors.items()
    listed = [f"{name} {100 * own:.2g} %" for name, own in others[: MOST_NAMED - 1]]
    if len(errors) > MOST_NAMED:
        listed.append(f"and {len(errors) - MOST_NAMED} with less")
    return (
        f"In its own scale, {worst} is the worst channel, off by {100 * error:.3g} % of its range "
        f"({', '.join(listed)})."
    )

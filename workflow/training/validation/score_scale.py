"""The scale of the validation loss, which depends on the validation samples alone.

It is what the run's normaliser would find in them. For a field, the variance is that within a
sample, averaged over the samples, so a mean that drifts from output to output does not flatter the
model. The mean squared error is then 1 for a model that predicts each field's spatial mean. A
patch has at least the variance of the grid that it was cut from, as it may be almost empty.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import reduce
from typing import NamedTuple

import numpy as np

from workflow.data.abilities import ragged
from workflow.data.abilities.context_arrays import is_affine, without_context
from workflow.data.abilities.model_abilities import ModelAttributes
from workflow.data.abilities.transform_abilities import (
    HasScale,
    MeasuresScores,
    SharesScale,
    compresses,
    supports,
)
from workflow.data.arrays import stored
from workflow.data.protocols import Normaliser
from workflow.data.recipes import by_channel
from workflow.data.types import Array, Sample
from workflow.data.windows.steps import TARGET, count_steps, step_shapes
from workflow.errors import PayloadLost
from workflow.scoring.score_units import Conversion, Units

Moments = Mapping[str, Array]
UNIFORM = 1e-12  # a smaller share of a field's variance within its samples is rounding


class _Measured(NamedTuple):
    """The moments of some samples, and the sum of their own squared deviations."""

    moments: Moments
    within: Moments


class ScoreScale:
    """Converts from any statistics of a run to the scale of its validation samples.

    Args:
        normaliser: That of the run.
        model: The model plug-in, which names the arrays that it predicts.
        history: The number of input frames of a time window.
        converts: False leaves all losses in the units of the statistics.
    """

    def __init__(
        self, normaliser: Normaliser | None, model: object, history: int, *, converts: bool
    ) -> None:
        self._normaliser = normaliser
        self._history = history
        self._is_ragged = ragged.collates(model)
        attributes = ModelAttributes(model)
        self._name = attributes.declared_target or attributes.declared_cloud
        self._reference: HasScale | None = None
        converts = converts and not compresses(normaliser)
        if converts and supports(normaliser, MeasuresScores) and is_affine(type(normaliser)):
            self._reference = normaliser.for_scores()
        self._known: dict[int, tuple[Sample, _Measured | None]] = {}  # by the sample's identity
        self._windows: dict[tuple[int, ...], _Measured | None] = {}

    def units(
        self, moments: Moments, windows: Sequence[Sequence[Sample]]
    ) -> tuple[Units, list[Units]] | None:
        """Return the units of all windows together and of each, or None if there are none."""
        if self._normaliser is None:
            return {}, [{} for _ in windows]
        if self._reference is None or not windows or self._name not in windows[0][0].arrays:
            return None
        measured = self._measure(windows)
        whole = self._merged(measured)
        if whole is None or self._name is None:
            return None
        shape = self._shape(windows[0][0], self._name)
        together = self._conversion(self._name, shape, moments, whole)
        each = [self._conversion(self._name, shape, moments, own or whole) for own in measured]
        return together, each

    def drift(self, sample: Sample, earlier: Moments, later: Moments) -> float:
        """Return the largest change of a mean [std], or of ln std, in the arrays of a sample."""
        normaliser = self._normaliser
        changes = [0.0]
        if not (supports(normaliser, HasScale) and earlier and later):
            return 0.0
        for name in without_context(ragged.measurable(sample).arrays):
            like = np.broadcast_to(0.0, self._shape(sample, name))
            mean, std = normaliser.scale(name, like, earlier)
            new_mean, new_std = normaliser.scale(name, like, later)
            changes += [np.abs(np.log(new_std / std)).max(), np.abs((new_mean - mean) / std).max()]
        return float(max(changes))

    def _shape(self, sample: Sample, name: str) -> tuple[int, ...]:
        """Return that of a batch with one model step of this sample."""
        arrays = ragged.measurable(sample).arrays if self._is_ragged else sample.arrays
        return (1, *step_shapes(arrays, self._history).get(name, (1, 1)))

    def _measure(self, windows: Sequence[Sequence[Sample]]) -> list[_Measured | None]:
        """Measure each window, reusing what is known of those that are left."""
        samples = [sample for window in windows for sample in window]
        known = {id(s): self._known.get(id(s)) or (s, self._of_sample(s)) for s in samples}
        keys = [tuple(map(id, window)) for window in windows]
        self._windows = {
            key: self._windows.get(key) or self._merged([known[i][1] for i in key]) for key in keys
        }
        self._known = known
        return [self._windows[key] for key in keys]

    def _of_sample(self, sample: Sample) -> _Measured | None:
        assert self._reference is not None
        assert self._name is not None
        name = self._name
        array = sample.arrays[name]
        with suppress(PayloadLost):
            if count_steps(sample.arrays, self._history) > 1:
                array = array[-1]
            if stored.is_stored(array) and not by_channel(self._reference, name, array.ndim):
                array = np.asarray(array)
            alone = replace(sample, arrays={name: array})
            moments = self._reference.measure(
                ragged.measurable(alone) if self._is_ragged else alone
            )
            if f"{name}/mean" in moments and not np.isinf(moments[f"{name}/m2"]).any():
                within = moments[f"{name}/m2"]
                if name == TARGET and len(sample.whole_spread) == len(within):
                    of_whole = moments[f"{name}/count"] * np.square(sample.whole_spread)
                    within = np.maximum(within, of_whole)
                is_field = bool(moments.get(f"{name}/axes"))
                return _Measured(moments, {f"{name}/m2": within} if is_field else {})
        return None

    def _merged(self, parts: Sequence[_Measured | None]) -> _Measured | None:
        assert self._reference is not None
        found = [part for part in parts if part is not None]
        if not found:
            return None
        return _Measured(
            reduce(self._reference.merge, (part.moments for part in found)),
            {key: np.sum([part.within[key] for part in found], axis=0) for key in found[0].within},
        )

    def _conversion(
        self, name: str, shape: tuple[int, ...], moments: Moments, measured: _Measured
    ) -> Units:
        normaliser = self._normaliser
        assert supports(normaliser, HasScale)
        assert self._reference is not None
        reference = dict(measured.moments)
        for key, within in measured.within.items():
            reference[key] = np.where(within > UNIFORM * reference[key], within, reference[key])
        like = np.broadcast_to(0.0, shape)
        own_mean, own_std = normaliser.scale(name, like, moments)
        mean, std = self._reference.scale(name, like, reference)
        frames = normaliser.history if supports(normaliser, SharesScale) and name == TARGET else 0
        return {name: Conversion(own_std / std, (own_mean - mean) / std, frames)}

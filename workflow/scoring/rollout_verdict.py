"""For how many steps a rollout beats persistence, and whether it stays in the data's range."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from workflow.types import Array
from workflow.windows.trajectories import SampleRollout

VERSION = 1
# When a wave returns to its start, persistence is briefly exact. So its error counts as at least
# this share of its largest earlier one.
RETURNED = 0.25
TIE = 0.999  # of persistence's error; an untrained model differs from it only by rounding


class HorizonErrors(NamedTuple):
    """The VRMSE after a number of steps."""

    steps: int
    model: float
    persistence: float

    def __str__(self) -> str:
        return f"VRMSE {self.model:.3g} against {self.persistence:.3g}"


@dataclass(frozen=True, kw_only=True)
class RolloutVerdict:
    """The entry "rollout" of summary.json.

    Attributes:
        beats: The last scored step up to which the model always beats persistence, if any.
        loses: The first scored step at which it does not, if any.
        recovers: The last scored step, if the model beats persistence again there.
        steps_in_range: The steps for which all rollouts are known to stay in the data's range.
        leaves_range: Whether one of them leaves it in the next step.
        notes: Sentences on what limits these results.
    """

    beats: HorizonErrors | None = None
    loses: HorizonErrors | None = None
    recovers: HorizonErrors | None = None
    steps_in_range: int = 0
    leaves_range: bool = False
    notes: tuple[str, ...] = ()

    @classmethod
    def of_errors(cls, errors: list[HorizonErrors]) -> RolloutVerdict:
        """Compare with persistence, wherever the errors are defined."""
        verdict = cls()
        largest = 0.0
        defined = sorted(one for one in errors if not math.isnan(one.persistence))
        for one in defined:
            largest = max(largest, one.persistence)
            if not one.model < TIE * max(one.persistence, RETURNED * largest):
                last = defined[-1]
                recovers = last if last.model < TIE * last.persistence else None
                return replace(verdict, loses=one, recovers=recovers)
            verdict = cls(beats=one)
        return verdict

    @property
    def useful_steps(self) -> int | None:
        """The steps for which the model beats persistence, or None if no error is defined."""
        if self.beats is not None:
            return self.beats.steps
        return None if self.loses is None else 0

    @property
    def fails(self) -> bool:
        return self.loses is not None or self.leaves_range

    def sentences(self) -> list[str]:
        """State the verdict."""
        return [
            *filter(None, [self._of_errors(), self._of_recovery(), self._of_range()]),
            *self.notes,
        ]

    def _of_errors(self) -> str:
        beats, loses = self.beats, self.loses
        if beats is None:
            return f"The model LOSES to persistence from the first step ({loses})." if loses else ""
        text = f"The model beats persistence for {_steps(beats.steps)} ({beats})"
        if loses is None:
            return f"{text}, as far as it was compared."
        return f"{text}, and LOSES to it at step {loses.steps} ({loses})."

    def _of_recovery(self) -> str:
        last = self.recovers
        return f"At step {last.steps} it beats persistence ({last})." if last else ""

    def _of_range(self) -> str:
        if self.leaves_range:
            return f"A rollout DIVERGES from the data's range at step {self.steps_in_range + 1}."
        if not self.steps_in_range:
            return ""
        return f"Rollouts stay in the data's range for the {_steps(self.steps_in_range)} tried."

    def to_stored(self) -> dict[str, Any]:
        """Return the JSON values."""
        return asdict(self) | {
            "version": VERSION,
            "beats": self.beats and self.beats._asdict(),
            "loses": self.loses and self.loses._asdict(),
            "recovers": self.recovers and self.recovers._asdict(),
            "notes": [*self.notes],
        }

    @classmethod
    def from_stored(cls, stored: Any) -> RolloutVerdict | None:
        """Invert `to_stored`. Return None for anything else."""
        try:
            if stored["version"] != VERSION:
                return None
            return cls(
                beats=_stored_errors(stored["beats"]),
                loses=_stored_errors(stored["loses"]),
                recovers=_stored_errors(stored["recovers"]),
                steps_in_range=int(stored["steps_in_range"]),
                leaves_range=bool(stored["leaves_range"]),
                notes=tuple(map(str, stored["notes"])),
            )
        except (LookupError, TypeError, ValueError, OverflowError):
            return None


def _stored_errors(stored: Mapping[str, Any] | None) -> HorizonErrors | None:
    if stored is None:
        return None
    model = math.inf if stored["model"] is None else float(stored["model"])
    return HorizonErrors(int(stored["steps"]), model, float(stored["persistence"]))


def _steps(count: int) -> str:
    return "1 step" if count == 1 else f"{count} steps"


class RangeWatch:
    """Finds the first step at which a prediction is outside the data's range, widened by its width.

    The data may arrive after the predictions. A channel that is constant in it has no range.

    Args:
        known: The lowest and highest values of further data, (2, channels).
    """

    def __init__(self, known: Array | None = None) -> None:
        self._data = known
        self._predicted: dict[int, Array] = {}  # by step, over all rollouts

    def add_data(self, field: Array) -> None:
        """Take a true field (channels, *grid)."""
        self._data = _spanning(_extremes(field), self._data)

    def add_prediction(self, running: SampleRollout) -> None:
        """Take the latest step of a rollout. Only the cells that were valid at its start count."""
        step = running.rollout.steps
        for field, start in zip(running.prediction, running.rollout.start, strict=True):
            counted = np.where(np.isnan(start), np.nan, np.where(np.isnan(field), np.inf, field))
            self._predicted[step] = _spanning(_extremes(counted), self._predicted.get(step))

    def is_outside(self, step: int) -> bool:
        """Judge the predictions of one step by the data so far."""
        assert self._data is not None
        low, high = self._data
        lowest, highest = self._predicted[step]
        width = np.where(high > low, high - low, np.inf)
        is_beyond = (lowest < low - width) | (highest > high + width)
        return bool(is_beyond.any() or np.isinf([lowest, highest]).any())

    def judged(self, verdict: RolloutVerdict) -> RolloutVerdict:
        """Return a verdict with the result."""
        first = next(filter(self.is_outside, sorted(self._predicted)), None)
        if first is None:
            return replace(verdict, steps_in_range=len(self._predicted))
        return replace(verdict, steps_in_range=first - 1, leaves_range=True)


def _extremes(field: Array) -> Array:
    rows = field.reshape(len(field), -1)
    return np.array([np.fmin.reduce(rows, axis=1), np.fmax.reduce(rows, axis=1)], np.float64)


def _spanning(extremes: Array, others: Array | None) -> Array:
    if others is None or others.shape != extremes.shape:
        return extremes
    return np.array([np.fmin(extremes[0], others[0]), np.fmax(extremes[1], others[1])])

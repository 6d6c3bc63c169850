"""The requests and results of validation.

The driver only chooses samples. Each request is a `Deferred`: in the learner's process, it gathers
and normalises them, calls one of the learner's methods, and reduces the output to a small result.
Learner plug-ins therefore see only arrays. The other requests are in `baselines`, `previews` and
`rollouts`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice, pairwise
from typing import Any

from workflow.data.abilities import ragged
from workflow.data.abilities.context_arrays import with_parameters
from workflow.data.arrays import stored
from workflow.data.protocols import Normaliser
from workflow.data.recipes import Deferred, LazyWindows, RawSamples
from workflow.data.types import Array
from workflow.data.windows.steps import single_step
from workflow.scoring.channel_errors import ChannelScales
from workflow.scoring.score_units import EVALUATION_SAMPLES, Scoring, ValidationArrays

Arrays = Mapping[str, Array]
Terms = dict[str, float]  # loss terms by name, including "total"

PART = "|"  # many or stored samples of a window are evaluated in parts "<window>|<index>"


@dataclass(frozen=True)
class Normalisation:
    """A run's normaliser, if it has one, the statistics of the scored weights, and a batch size."""

    normaliser: Normaliser | None
    moments: Arrays
    batch_size: int = EVALUATION_SAMPLES

    def normalise(self, name: str, values: Array) -> Array:
        """Convert values (samples, ...) of the array `name` to the model's units."""
        if self.normaliser is None:
            return values
        return self.normaliser.normalise(name, values, self.moments)

    def denormalise(self, name: str, values: Array) -> Array:
        """Invert `normalise`."""
        if self.normaliser is None:
            return values
        return self.normaliser.denormalise(name, values, self.moments)

    def scales(self, name: str) -> ChannelScales | None:
        """Return how the channels of an array vary in the training data."""
        return ChannelScales.of(self.normaliser, self.moments, name)

    def gather(self, samples: Sequence[Arrays], history: int, step: int = -1) -> dict[str, Array]:
        """Fetch, stack and normalise one model step of each sample; see `single_step`."""
        steps = [single_step(sample, history, step) for sample in samples]
        return self.in_batches(RawSamples(stack(steps), self.normaliser, self.moments).gather())

    def in_batches(self, arrays: Arrays) -> dict[str, Array]:
        """Tell the learner how many of these normalised samples its network may get at once."""
        return ValidationArrays(arrays, Scoring(batch_size=self.batch_size))


def stack(samples: Sequence[Arrays]) -> dict[str, Array]:
    """Stack or join the arrays of one or more samples. Stored arrays remain stored."""
    samples = [with_parameters(sample, samples[0]) for sample in samples]
    return ragged.combine(samples)


@dataclass(frozen=True, kw_only=True)
class WindowLosses:
    """The result of a `LossRequest`.

    Attributes:
        terms: The mean loss terms of each window, or of each part of one.
        samples: The number of samples in each.
        busy_s: The time that the learner took.
        own_scale: The total loss of each on the scale of its own window. It is empty if the losses
            are in the units of the model's statistics instead of those of the validation samples.
        as_trained: The terms of each in the units of the training loss, if those differ.
    """

    terms: Mapping[str, Mapping[str, float]]
    samples: Mapping[str, int]
    busy_s: float
    own_scale: Mapping[str, float] = field(default_factory=dict)
    as_trained: Mapping[str, Mapping[str, float]] = field(default_factory=dict)

    @classmethod
    def join(cls, results: Sequence[WindowLosses]) -> WindowLosses:
        """Combine the results of learners that worked at the same time."""
        terms: dict[str, Mapping[str, float]] = {}
        samples: dict[str, int] = {}
        own_scale: dict[str, float] = {}
        for result in results:
            terms.update(result.terms)
            samples.update(result.samples)
            own_scale.update(result.own_scale)
        busy_s = max(result.busy_s for result in results)
        trained = {part: own for result in results for part, own in result.as_trained.items()}
        return cls(
            terms=terms, samples=samples, busy_s=busy_s, own_scale=own_scale, as_trained=trained
        )

    @property
    def count(self) -> int:
        """The number of samples."""
        return sum(self.samples.values())

    def mean(self) -> Terms:
        """Average each loss term over all samples."""
        names = next(iter(self.terms.values()))
        by_term = {name: {part: own[name] for part, own in self.terms.items()} for name in names}
        return {name: self._mean(values, list(values)) for name, values in by_term.items()}

    def mean_as_trained(self) -> Terms:
        """Like `mean`, in the units of the training loss."""
        if self.as_trained.keys() != self.terms.keys():
            return self.mean()
        return replace(self, terms=self.as_trained).mean()

    def training_factors(self) -> Terms:
        """Return what takes each term of the training loss to the scale of these losses."""
        if self.as_trained.keys() != self.terms.keys():
            return {}
        own, trained = self.mean(), self.mean_as_trained()
        factors = {n: own[n] / value for n, value in trained.items() if n in own and value > 0}
        return {name: factor for name, factor in factors.items() if 0 < factor < math.inf}

    def totals_by_window(self) -> dict[str, float]:
        """Return the total loss of each whole window."""
        windows: dict[str, list[str]] = {}
        for part in self.terms:
            window, mark, index = part.rpartition(PART)
            is_part = bool(mark) and index.isdecimal()
            windows.setdefault(window if is_part else part, []).append(part)
        totals = {part: self.own_scale.get(part, own["total"]) for part, own in self.terms.items()}
        return {
            window: self._mean(totals, parts) if len(parts) > 1 else totals[parts[0]]
            for window, parts in windows.items()
        }

    def _mean(self, values: Mapping[str, float], parts: Sequence[str]) -> float:
        weighted = sum(self.samples[part] * values[part] for part in parts)
        return weighted / sum(self.samples[part] for part in parts)


@dataclass(frozen=True)
class LossRequest(Deferred):
    """The first argument of a learner's `evaluate_windows`, which then returns `WindowLosses`.

    Attributes:
        parts: The samples of each window, or of each part of one.
        lazy: Whether they are so large that only one part may be in memory at a time.
        scorings: How to score each part.
        has_scale: Whether their units follow from the validation samples alone.
    """

    parts: Mapping[str, RawSamples]
    lazy: bool
    scorings: Mapping[str, Scoring] = field(default_factory=dict)
    has_scale: bool = False

    def windows(self) -> Mapping[str, dict[str, Array]]:
        """Return the normalised arrays (samples, ...) of each part."""
        windows = _ScoredWindows(self.parts, self.scorings)
        return windows if self.lazy else dict(windows)

    def message_bytes(self) -> int:
        """Return the size of the arrays that travel with the request. Stored ones do not."""
        arrays = [array for part in self.parts.values() for array in part.arrays.values()]
        for part in islice(self.parts.values(), 1):  # all parts share the moments
            arrays += part.moments.values()
        return sum(array.nbytes for array in arrays if not stored.is_stored(array))

    def split(self, most: int) -> list[LossRequest]:
        """Divide the parts evenly among up to `most` requests, keeping their order."""
        parts = list(self.parts.items())
        count = max(1, min(most, len(parts)))
        edges = [len(parts) * i // count for i in range(count + 1)]
        shares = [dict(parts[first:end]) for first, end in pairwise(edges)]
        return [replace(self, parts=share, scorings=self._scorings_of(share)) for share in shares]

    def apply(self, method: Callable[[Any], Any]) -> WindowLosses:
        scorings = self._scorings_of(self.parts)
        result = method(replace(self, scorings=scorings).windows())  # see `protocols.Learner`
        own_scale = {
            name: s.window_loss for name, s in scorings.items() if s.window_loss is not None
        }
        if all(part.normaliser is None for part in self.parts.values()):  # physical units
            own_scale = {name: terms["total"] for name, terms in result["losses"].items()}
        elif not self.has_scale:
            own_scale = {}
        return WindowLosses(
            terms=result["losses"],
            samples=result["rows"],
            busy_s=result["busy_s"],
            own_scale=own_scale,
            as_trained={name: s.as_trained for name, s in scorings.items() if s.as_trained},
        )

    def _scorings_of(self, names: Iterable[str]) -> dict[str, Scoring]:
        """Return copies, because a learner writes to them."""
        return {name: replace(self.scorings.get(name, Scoring())) for name in names}


class _ScoredWindows(LazyWindows):
    def __init__(self, parts: Mapping[str, RawSamples], scorings: Mapping[str, Scoring]) -> None:
        super().__init__(parts)
        self._scorings = scorings

    def __getitem__(self, name: str) -> dict[str, Array]:
        return ValidationArrays(super().__getitem__(name), self._scorings.get(name, Scoring()))

"""The requests and results of validation.

The driver only chooses samples. Each request is a `Deferred`: in the learner's process, it gathers
and normalises them, calls one of the learner's methods, and reduces the output to a small result.
Learner plug-ins therefore see only arrays. The other requests are in `baselines`, `previews` and
`rollouts`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice, pairwise
from typing import Any

from workflow import stored
from workflow.context_arrays import with_parameters
from workflow.protocols import Normaliser
from workflow.recipes import Deferred, LazyWindows, RawSamples
from workflow.types import Array
from workflow.windows.steps import single_step

Arrays = Mapping[str, Array]
Terms = dict[str, float]  # loss terms by name, including "total"

PART = "|"  # many or stored samples of a window are evaluated in parts "<window>|<index>"


@dataclass(frozen=True)
class Normalisation:
    """A run's normaliser, if it has one, and its statistics at the time of a request."""

    normaliser: Normaliser | None
    moments: Arrays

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

    def gather(self, samples: Sequence[Arrays], history: int, step: int = -1) -> dict[str, Array]:
        """Fetch, stack and normalise one model step of each sample; see `single_step`."""
        steps = [single_step(sample, history, step) for sample in samples]
        return RawSamples(stack(steps), self.normaliser, self.moments).gather()


def stack(samples: Sequence[Arrays]) -> dict[str, Array]:
    """Stack the arrays of one or more samples. Stored arrays remain stored."""
    samples = [with_parameters(sample, samples[0]) for sample in samples]
    return {name: stored.stack([sample[name] for sample in samples]) for name in samples[0]}


@dataclass(frozen=True, kw_only=True)
class WindowLosses:
    """The result of a `LossRequest`.

    Attributes:
        terms: The mean loss terms of each window, or of each part of one.
        samples: The number of samples in each.
        busy_s: The time that the learner took.
    """

    terms: Mapping[str, Mapping[str, float]]
    samples: Mapping[str, int]
    busy_s: float

    @classmethod
    def join(cls, results: Sequence[WindowLosses]) -> WindowLosses:
        """Combine the results of learners that worked at the same time."""
        terms: dict[str, Mapping[str, float]] = {}
        samples: dict[str, int] = {}
        for result in results:
            terms.update(result.terms)
            samples.update(result.samples)
        return cls(terms=terms, samples=samples, busy_s=max(result.busy_s for result in results))

    def mean(self) -> Terms:
        """Average each loss term over all samples."""
        names = next(iter(self.terms.values()))
        return {name: self._mean(name, list(self.terms)) for name in names}

    def totals_by_window(self) -> dict[str, float]:
        """Return the total loss of each whole window."""
        windows: dict[str, list[str]] = {}
        for part in self.terms:
            window, mark, index = part.rpartition(PART)
            is_part = bool(mark) and index.isdecimal()
            windows.setdefault(window if is_part else part, []).append(part)
        return {
            window: self._mean("total", parts) if len(parts) > 1 else self.terms[parts[0]]["total"]
            for window, parts in windows.items()
        }

    def _mean(self, term: str, parts: Sequence[str]) -> float:
        weighted = sum(self.samples[part] * self.terms[part][term] for part in parts)
        return weighted / sum(self.samples[part] for part in parts)


@dataclass(frozen=True)
class LossRequest(Deferred):
    """The first argument of a learner's `evaluate_windows`, which then returns `WindowLosses`.

    Attributes:
        parts: The samples of each window, or of each part of one.
        lazy: Whether they are so large that only one part may be in memory at a time.
    """

    parts: Mapping[str, RawSamples]
    lazy: bool

    def windows(self) -> Mapping[str, dict[str, Array]]:
        """Return the normalised arrays (samples, ...) of each part."""
        windows = LazyWindows(self.parts)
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
        return [LossRequest(dict(parts[first:end]), self.lazy) for first, end in pairwise(edges)]

    def apply(self, method: Callable[[Any], Any]) -> WindowLosses:
        result = method(self.windows())  # see `workflow.protocols.Learner`
        return WindowLosses(terms=result["losses"], samples=result["rows"], busy_s=result["busy_s"])

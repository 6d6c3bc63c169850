"""Choose the iterations that are used for validation instead of training.

One in `every` iterations is a *candidate*. Validation keeps only some windows, so once these are
filled, the share of candidates that is held out halves whenever the stream doubles. A candidate
that is passed over is held out after all if it is the first of its regime.

The newest iterations also wait before they are trained on, so that the last ones never are.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from workflow.data.progressions import Progressions
from workflow.data.types import Member
from workflow.ingest.descriptors import Regime
from workflow.ingest.partition import is_held_out

OUTPUTS_PER_LAST = 6  # so that a short stream keeps most of its samples for training
FEWEST_LAST = 2  # one cannot rule out chance
SAME_TIME = 1e-3  # of the interval between outputs, up to which a restart repeats a time


class HeldOutLists(list[Any]):
    """References to the lists of a held-out iteration's samples, with its regime if known."""

    def __init__(self, lists: Iterable[Any], regime: Regime | None) -> None:
        super().__init__(lists)
        self.regime = regime


def _stride(candidate: int, windows: int | None) -> int:
    """Return the distance between the candidates that are held out, at the n-th one."""
    return 1 << (candidate // windows).bit_length() if windows else 1


def count_held_out(iterations: int, every: int, windows: int) -> int:
    """Return how many iterations of a stream are held out, apart from those of new regimes."""
    candidates = len(range(every // 2, iterations, every))
    count = first = 0
    while first < candidates:
        end = min(candidates, max(windows, 2 * first))
        stride = _stride(first, windows)
        count += len(range(first + -first % stride, end, stride))
        first = end
    return count


class VisitedTimes(NamedTuple):
    """The first and the latest time of a simulation, and the interval that ended at the latest."""

    first_s: float | None = None
    latest_s: float = 0.0
    interval_s: float = 0.0

    def include(self, time_s: float) -> bool:
        """Return whether the simulation has advanced over this time."""
        if self.first_s is None or not self.interval_s:
            return False
        margin_s = SAME_TIME * self.interval_s
        return self.first_s - margin_s <= time_s <= self.latest_s + margin_s

    def are_same(self, one_s: float, other_s: float) -> bool:
        return abs(one_s - other_s) <= SAME_TIME * self.interval_s

    def after(self, time_s: float) -> VisitedTimes:
        """Return the times with that of a further output."""
        if not math.isfinite(time_s):
            return self
        if self.first_s is None:
            return VisitedTimes(float(time_s), float(time_s))
        if time_s <= self.latest_s:
            return self
        return VisitedTimes(self.first_s, float(time_s), float(time_s - self.latest_s))


class HeldOutSelector:
    """Selects validation iterations among those that yield samples.

    A restarted simulation repeats iterations. They keep their earlier selection, so that validation
    data is never trained on. They are recognised by their times, if these advance, because a
    restart may number them anew.

    Args:
        every: With 0, nothing is held out.
        windows: How many iterations validation keeps. With None, all candidates are held out.
    """

    def __init__(self, every: int, windows: int | None = None) -> None:
        self.every = every
        self._windows = windows
        self.seen = 0
        self.known = Progressions()  # iteration numbers that have been decided
        self._chosen = Progressions()
        self._passed_over: set[int] = set()  # candidates, until they are confirmed
        self._regimes: set[int] = set()  # of the chosen iterations
        self._emptied_at = 0  # the value of `seen` when validation last had no windows
        self._chosen_s: set[float] = set()  # the times of the chosen iterations
        self.visited = VisitedTimes()

    def choose(
        self, iteration: int, member: Member | None = None, time_s: float = math.nan
    ) -> bool:
        """Count an iteration and return whether it is used for validation.

        A member is held out whole; see `workflow.scoring.holdout`.
        """
        if member is not None:
            return member.held_out and self.every > 0
        if self.visited.include(time_s):
            self.seen += 1
            return any(self.visited.are_same(time_s, chosen_s) for chosen_s in self._chosen_s)
        if iteration not in self.known and is_held_out(self.seen, self.every):
            candidate = (self.seen - self._emptied_at) // self.every
            if candidate % _stride(candidate, self._windows) == 0:
                self._chosen.add(iteration)
            else:
                self._passed_over.add(iteration)
        self.known.add(iteration)
        self.seen += 1
        self.visited = self.visited.after(time_s)
        return self._is_chosen(iteration, time_s)

    def confirm(self, iteration: int, regime: int | None, time_s: float = math.nan) -> bool:
        """Return the final choice for an iteration at a new time. Call it in stream order."""
        if regime is not None:
            if iteration in self._passed_over and regime not in self._regimes:
                self._chosen.add(iteration)
            if iteration in self._chosen:
                self._regimes.add(regime)
        self._passed_over.discard(iteration)
        return self._is_chosen(iteration, time_s)

    def _is_chosen(self, iteration: int, time_s: float) -> bool:
        """Remember the time if it is."""
        is_chosen = iteration in self._chosen
        if is_chosen and math.isfinite(time_s):
            self._chosen_s.add(float(time_s))
        return is_chosen

    def forget_times(self) -> None:
        """Prepare for the same outputs again, with the same numbers."""
        self._chosen_s.clear()
        self.visited = VisitedTimes()

    def thin(self) -> None:
        """Release chosen iterations for training, until the rest are `every` apart."""
        chosen = Progressions()
        last = -self.every
        for ordinal, iteration in enumerate(sorted(self.known)):
            if iteration in self._chosen and ordinal - last >= self.every:
                chosen.add(iteration)
                last = ordinal
        self._chosen = chosen

    def start_again(self) -> None:
        """Hold out as at the start of a stream, because validation has lost its windows."""
        self._emptied_at = self.seen
        self._regimes.clear()

    def state(self, *, ahead: int, visited: VisitedTimes | None = None) -> dict[str, Any]:
        """Return checkpoint state, not counting the last `ahead` iterations, which are reread.

        `visited` are the times before those.
        """
        return {
            "seen": self.seen - ahead,
            "chosen": sorted(self._chosen),
            "regimes": sorted(self._regimes),
            "emptied_at": self._emptied_at,
            "chosen_s": sorted(self._chosen_s),
            "visited": [*(visited or self.visited)],
        }

    def load_state(self, state: Mapping[str, Any]) -> None:
        self.seen = state["seen"]
        self._chosen = Progressions(state["chosen"])
        self._regimes = set(state["regimes"])
        self._emptied_at = state["emptied_at"]
        self._chosen_s = set(state["chosen_s"])
        self.visited = VisitedTimes(*state["visited"])


class NewestOutputs[Output]:
    """Keeps a single simulation's newest outputs from training, until later ones follow.

    The end of a stream is not known in advance. In this way its last outputs are never trained on.

    Args:
        most: The outputs with samples that wait. A short stream has fewer.
        filling: The outputs at the start that are too early for a time window.
    """

    def __init__(self, most: int = 0, filling: int = 0) -> None:
        self._most = most
        self._filling = filling
        self._waiting = deque[tuple[Output, bool]]()
        self._with_samples = 0

    def __len__(self) -> int:
        return len(self._waiting)

    def __iter__(self) -> Iterator[Output]:
        return (output for output, _ in self._waiting)

    def count_at(self, ordinal: int) -> int:
        """Return how many wait after the n-th output of a stream."""
        affordable = (ordinal + 1 - self._filling) // OUTPUTS_PER_LAST
        return min(self._most, affordable) if affordable >= FEWEST_LAST else 0

    def exchange(self, output: Output, count: int, *, has_samples: bool) -> list[Output]:
        """Take the next output. Return the oldest ones, until `count` with samples are left."""
        self._waiting.append((output, has_samples))
        self._with_samples += has_samples
        released = []
        while self._waiting and (self._with_samples > count or not self._waiting[0][1]):
            oldest, had_samples = self._waiting.popleft()
            self._with_samples -= had_samples
            released.append(oldest)
        return released

    def take_all(self) -> list[Output]:
        """Remove and return those that wait, oldest first."""
        outputs = [*self]
        self._waiting.clear()
        self._with_samples = 0
        return outputs

"""Choose the iterations that are used for validation instead of training.

One in `every` iterations is a *candidate*. Validation keeps only some windows, so once these are
filled, the share of candidates that is held out halves whenever the stream doubles. A candidate
that is passed over is held out after all if it is the first of its regime.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from workflow.data.progressions import Progressions
from workflow.data.types import Member
from workflow.ingest.descriptors import Regime
from workflow.ingest.partition import is_held_out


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


class HeldOutSelector:
    """Selects validation iterations among those that yield samples.

    A restarted simulation repeats iterations. They keep their earlier selection, so that validation
    data is never trained on.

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

    def choose(self, iteration: int, member: Member | None = None) -> bool:
        """Count an iteration and return whether it is used for validation.

        A member is held out whole; see `workflow.scoring.holdout`.
        """
        if member is not None:
            return member.held_out and self.every > 0
        if iteration not in self.known and is_held_out(self.seen, self.every):
            candidate = (self.seen - self._emptied_at) // self.every
            if candidate % _stride(candidate, self._windows) == 0:
                self._chosen.add(iteration)
            else:
                self._passed_over.add(iteration)
        self.known.add(iteration)
        self.seen += 1
        return iteration in self._chosen

    def confirm(self, iteration: int, regime: int | None) -> bool:
        """Return the final choice for an iteration that has been read. Call it in stream order."""
        if regime is not None:
            if iteration in self._passed_over and regime not in self._regimes:
                self._chosen.add(iteration)
            if iteration in self._chosen:
                self._regimes.add(regime)
        self._passed_over.discard(iteration)
        return iteration in self._chosen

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

    def state(self, *, ahead: int) -> dict[str, Any]:
        """Return checkpoint state, not counting the last `ahead` iterations, which are reread."""
        return {
            "seen": self.seen - ahead,
            "chosen": sorted(self._chosen),
            "regimes": sorted(self._regimes),
            "emptied_at": self._emptied_at,
        }

    def load_state(self, state: Mapping[str, Any]) -> None:
        self.seen = state["seen"]
        self._chosen = Progressions(state["chosen"])
        self._regimes = set(state["regimes"])
        self._emptied_at = state["emptied_at"]

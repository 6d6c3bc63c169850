"""Tell a stream's new iterations from those that a run has consumed, also before a resume."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Mapping
from itertools import islice
from typing import Any

from workflow.data.progressions import Progressions

REMEMBERED = 1000  # of the latest iterations; more than those that wait for replay


class ConsumedIterations:
    """The iterations of one stream that were assigned, and what identifies their source.

    Attributes:
        highest: The highest of their numbers, or -1.
        to_repeat: The iteration, box and checksum that a resume reads again.
        replayed: The ordinals of the iterations that stateful stages see again, by number.
        has_other_values: Whether the source has not repeated that checksum.
    """

    def __init__(self) -> None:
        self.highest = -1
        self.to_repeat: list[int] = []
        self.replayed: dict[int, int] = {}
        self.has_other_values = False
        self._assigned = Progressions()
        self._skip_until = -1  # a resumed run skips everything up to this iteration
        self._recent: deque[int] = deque(maxlen=REMEMBERED)  # finished iterations
        self._fingerprints: dict[int, tuple[int, int]] = {}  # of the latest, by iteration
        self._ends: set[int] = set()  # the first and the last iteration before a resume

    def __contains__(self, number: int) -> bool:
        return number in self._assigned

    def arrived(self, number: int) -> None:
        if number <= self._skip_until:
            self._assigned.add(number)
        if number >= self._skip_until:
            self._skip_until = -1  # lower numbers from now on are new iterations

    def assigned(self, number: int) -> None:
        self._assigned.add(number)
        self.highest = max(self.highest, number)

    def read(self, number: int, fingerprint: tuple[int, int]) -> None:
        """Keep the (box, checksum) of an iteration's lowest box."""
        self._fingerprints[number] = min(self._fingerprints.get(number, fingerprint), fingerprint)

    def finished(self, number: int) -> None:
        self._recent.append(number)
        if len(self._fingerprints) > REMEMBERED:
            del self._fingerprints[next(iter(self._fingerprints))]

    def differs(self, number: int, fingerprint: tuple[int, int]) -> bool:
        """Return whether this is the box that a resume reads again, and has other values."""
        if [number, fingerprint[0]] != self.to_repeat[:2]:
            return False
        self.has_other_values = fingerprint[1] != self.to_repeat[2]
        self.to_repeat = []
        return self.has_other_values

    def is_of_another_source(self, found: Progressions) -> bool:
        """Return whether a source with these iterations is not the one from before the resume."""
        lacks_some = any(number not in found for number in self._ends)
        return self.has_other_values or (lacks_some and len(found) > 0)

    def fingerprint(self, after: int, ahead: Collection[int]) -> list[int]:
        """Return `to_repeat` for a checkpoint, which lacks the iterations `ahead`."""
        last = max((n for n in self._fingerprints if n <= after and n not in ahead), default=None)
        return self.to_repeat if last is None else [last, *self._fingerprints[last]]

    def recent(self, ahead: Collection[int]) -> list[int]:
        """Return the latest iterations of such a checkpoint."""
        return [number for number in self._recent if number not in ahead]

    def resume(self, position: Mapping[str, Any], in_ledger: set[int]) -> None:
        """Go on after an `InFlight.position` in this stream."""
        self.to_repeat = position["fingerprint"]
        self.highest = self._skip_until = position["after"]
        self._assigned = Progressions(in_ledger.union(position["recent"]))
        self._recent.extend(position["recent"])
        if in_ledger and self._recent:
            self._ends = {min(in_ledger), self._recent[-1]}

    def replay_last(self, count: int, next_ordinal: int) -> None:
        """Have stateful stages see so many iterations again."""
        latest = enumerate(islice(reversed(self._recent), count), 1)
        self.replayed = {number: max(0, next_ordinal - back) for back, number in latest}

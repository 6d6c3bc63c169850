"""Count the outputs that give samples from their metadata, for `init`, `check` and a run's plan."""

from __future__ import annotations

import copy
import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache

import numpy as np

from workflow.data.abilities.transform_abilities import static_records
from workflow.data.protocols import Transform
from workflow.data.types import Box, Dropped, Frame
from workflow.ingest.chain import description as chains
from workflow.ingest.holding_out import HeldOutSelector, NewestOutputs
from workflow.ingest.local.pipeline import DropReport
from workflow.scoring.holdout import holds_out_trajectory
from workflow.streams.layouts.numbering import Stamp

NO_VALUES = np.empty(0)
BOX = Box(index=0, offset=(0,), extent=(1,))


@dataclass
class Counts:
    """What became of some outputs. `dropped` counts the others by reason."""

    training: int = 0
    validation: int = 0
    dropped: DropReport = field(default_factory=DropReport)

    @property
    def total(self) -> int:
        return self.training + self.validation + self.dropped.total()


class SampleCounter:
    """Passes outputs without values through a run's choice of validation data and its windows.

    Args:
        chain: The transforms, which are left unchanged.
        every, windows: See `HeldOutSelector`.
        last: See `NewestOutputs`. The outputs that wait count as validation samples.
        is_ensemble: The members say whether they are held out, unlike the trajectories of files.

    Attributes:
        uncertain: A given field that was written repeatedly, and then left out. Only its values
            show whether the outputs without it give samples.
    """

    def __init__(
        self,
        chain: Sequence[Transform],
        every: int,
        windows: int,
        *,
        last: int = 0,
        is_ensemble: bool = False,
    ) -> None:
        self.counts = Counts()
        self.uncertain = ""
        self._is_ensemble = is_ensemble
        self._selector = HeldOutSelector(every, windows)
        self._windows = copy.deepcopy(chains.time_windows(chain))
        self._waiting = NewestOutputs[bool](last, self._windows.span if self._windows else 0)
        self._filling = chains.history_length(chain)  # outputs until there is a first sample
        self._missing = cache(lambda records: chains.missing_records(chain, records))
        index = chains.window_index(chain)
        self._given = static_records(chain[index]) if self._windows else ()
        self._given_by_stream = chains.from_stream(self._given, chain[:index])
        self._written: Counter[tuple[int, str]] = Counter()  # by member and given field

    def add(self, stamp: Stamp, records: tuple[str, ...]) -> bool:
        """Count the next output, and return whether it or an earlier one is now trained on."""
        ordinal = self.ordinal(stamp)
        if stamp.member is None and stamp.iteration in self._selector.known:
            self.counts.dropped["its step number is repeated", "defect"] += 1
            self.end_windows(stamp)
            return False
        is_usable = not self._missing(records)
        held_out = is_usable and self._holds_out(stamp)
        dropped = self._add_to_window(stamp, records, is_usable=is_usable, held_out=held_out)
        if not is_usable:
            self.counts.dropped["it lacks a record", "defect"] += 1
        elif self._filling:
            self._filling -= 1
            self.counts.dropped["too few outputs precede it", "no_window"] += 1
        elif dropped:
            self.counts.dropped[dropped.reason, dropped.kind] += 1
        else:
            count = 0 if stamp.member else self._waiting.count_at(ordinal)
            trained = sum(self._waiting.exchange(not held_out, count, has_samples=True))
            self.counts.training += trained
            self.counts.validation += 1 - trained
            return trained > 0
        return False

    def ordinal(self, stamp: Stamp) -> int:
        """Return that of the next output; see `BoxChoice`."""
        return self._selector.seen if stamp.member is None else stamp.member.step

    def end_windows(self, stamp: Stamp) -> None:
        """Let no window continue into the next output."""
        if self._windows is not None:
            self._windows.end_tracks(stamp.member)

    def _holds_out(self, stamp: Stamp) -> bool:
        every = self._selector.every
        if stamp.member is None or self._is_ensemble:
            return self._selector.choose(stamp.iteration, stamp.member, stamp.time_s)
        return every > 0 and holds_out_trajectory(stamp.member.index, every)

    def _add_to_window(
        self, stamp: Stamp, records: tuple[str, ...], *, is_usable: bool, held_out: bool
    ) -> Dropped | None:
        if self._windows is None:
            return None
        given = dict.fromkeys(self._given, NO_VALUES)
        for name in self._given_by_stream:
            key = stamp.member.index if stamp.member else -1, name
            if chains.is_available(name, records):
                self._written[key] += 1
            else:
                del given[name]
                if is_usable and self._written[key] > 1:
                    self.uncertain = name
        self._windows.held_out = held_out
        frame = Frame(stream="", box=BOX, arrays={}, **vars(stamp))
        window = self._windows.add(frame, NO_VALUES if is_usable else None, given)
        return window if isinstance(window, Dropped) else None


@contextmanager
def without_window_warnings() -> Iterator[None]:
    """Leave these warnings to the run, since some are about settings that are then corrected."""
    logger = logging.getLogger("workflow.data.windows")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        yield
    finally:
        logger.setLevel(level)

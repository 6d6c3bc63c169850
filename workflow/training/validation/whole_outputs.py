"""The few held-out outputs of which a model of patches keeps the whole grid, for its rollouts.

Of a simulation that is read in parts, it keeps the part that varies most.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise

import numpy as np

from workflow.data.abilities.context_arrays import without_context
from workflow.data.abilities.patches import is_part
from workflow.data.arrays import stored
from workflow.data.types import Sample
from workflow.data.windows.steps import INPUT, single_step
from workflow.data.windows.trajectories import Spacing, outputs_between, place_of

LONG = 30  # model steps that they should span
LONGEST_GAP = 64  # model steps; a rollout would seldom have the time to cross a longer one
FEWEST, MOST = 3, 8
ROOM_BYTES = 2**25  # for more than the fewest, and for more than one step of each


class WholeOutputs:
    """Keeps the newest samples of one simulation that a long rollout can be compared with.

    Attributes:
        spacing: Returns how the samples follow each other, as far as the stream has shown it.
    """

    def __init__(self, spacing: Callable[[], Spacing] = Spacing) -> None:
        self.spacing = spacing
        self._samples: list[Sample] = []

    def samples(self) -> list[Sample]:
        """Return those that were not lost with a machine or a checkpoint, oldest first."""
        return [sample for sample in self._samples if stored.is_intact(sample.arrays.values())]

    def restore(self, samples: Sequence[Sample]) -> None:
        self._samples = [*samples]

    def offer(self, boxes: Sequence[Sample]) -> None:
        """Consider the samples of a held-out output."""
        kept = self.samples()
        same = [box for box in boxes if kept and place_of(box) == place_of(kept[0])]
        is_of_other = kept and not same and boxes[0].member is not None
        if is_of_other:
            return
        new = self._reduced(same[0] if same else self._most_varied(boxes))
        gaps = [self._steps_between(*pair) for pair in pairwise([*kept, new])]
        is_long = all(gaps[:-1]) and sum(gaps[:-1]) >= LONG
        if is_long and not 0 < gaps[-1] <= LONGEST_GAP:
            return
        while not all(gaps):  # no rollout leads across an irregular interval or a restart
            del kept[0], gaps[0]
        kept.append(new)
        if len(kept) > np.clip(ROOM_BYTES // _size_bytes(new), FEWEST, MOST):
            joined = [sum(pair) for pair in pairwise(gaps)]
            del kept[0 if sum(gaps[1:]) >= LONG else 1 + joined.index(min(joined))]
        self._samples = kept

    def _most_varied(self, boxes: Sequence[Sample]) -> Sample:
        ordered = sorted(boxes, key=lambda box: box.key)
        if len(ordered) == 1:
            return ordered[0]
        squares = np.array([stored.channel_moments(box.arrays[INPUT])[1] for box in ordered])
        shares = np.nan_to_num(squares) / np.nansum(squares, axis=0).clip(min=1e-300)
        return ordered[int(shares.sum(axis=1).argmax())]

    def _reduced(self, sample: Sample) -> Sample:
        arrays = without_context(sample.arrays)
        if FEWEST * _size_bytes(sample) > ROOM_BYTES and not is_part(sample.box):
            arrays = dict(single_step(arrays, self.spacing().history))
        copies = {name: a if stored.is_stored(a) else a.copy() for name, a in arrays.items()}
        return replace(sample, arrays=copies)

    def _steps_between(self, earlier: Sample, later: Sample) -> int:
        spacing = self.spacing()
        if place_of(earlier) != place_of(later):
            return 0
        steps, rest = divmod(outputs_between(earlier, later, spacing), spacing.stride)
        return 0 if rest or steps < 0 else steps


def _size_bytes(sample: Sample) -> int:
    return max(1, sum(array.nbytes for array in sample.arrays.values()))

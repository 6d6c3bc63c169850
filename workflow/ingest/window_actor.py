"""Apply the stages after a time window to stored frames, whose values the driver never sees."""

from __future__ import annotations

import copy
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from workflow import stored
from workflow.errors import PayloadLost
from workflow.ingest import chain as chains
from workflow.ingest import packing
from workflow.ingest.messages import Packs, SampleResult
from workflow.protocols import Normaliser, Transform
from workflow.recipes import by_channel
from workflow.types import Array, Dropped, Frame, Sample


class WindowActor:
    """Turns frames that hold a complete time window into samples.

    Args:
        chain: The transforms, in order.
        normaliser: Measures the training samples, if given.
        seed: The seed of the run.
    """

    def __init__(
        self, *, chain: Sequence[Transform], normaliser: Normaliser | None, seed: int
    ) -> None:
        self._chain = copy.deepcopy(tuple(chain))  # transforms may be stateful
        self._normaliser = normaliser
        self._seed = seed

    def complete(
        self, frames: Sequence[Frame], groups: Mapping[int, int], held_out: bool
    ) -> tuple[Any, ...]:
        """Apply the stages after the time window.

        Args:
            frames: Results of `chain.add_to_window`.
            groups: The replay server of each box, by index.
            held_out: Whether the samples are for validation, and therefore not measured.

        Returns:
            A `SampleResult`, then the payloads of `packing.pack` with one slot per frame. A frame
            that was lost with its machine is neither made nor dropped.
        """
        began = time.monotonic()
        result = SampleResult(groups=sorted(set(groups.values())))
        packs: Packs = [[] for _ in result.groups]
        for frame in frames:
            try:
                fetched = self._with_needed_values(frame)
                made = chains.complete(self._chain, fetched, seed=self._seed)
                if isinstance(made, Sample) and self._normaliser is not None and not held_out:
                    result.moments[made.key] = chains.measure(self._chain, self._normaliser, made)
            except PayloadLost:
                continue
            if isinstance(made, Dropped):
                result.dropped.append(made)
                continue
            result.made.append(made.key)
            result.kept_bytes += sum(array.nbytes for array in made.arrays.values())
            if fetched is not frame:
                made = _share_unchanged(made, frame, fetched)
            packs[result.groups.index(groups[made.box.index])].append(made)
        result.compute_s = time.monotonic() - began

        def is_scored(name: str, array: Array) -> bool:
            return held_out and by_channel(self._normaliser, name, array.ndim)

        return packing.pack(result, packs, len(frames), is_scored)

    def _with_needed_values(self, frame: Frame) -> Frame:
        if chains.needs_values(self._chain, self._normaliser, frame):
            return replace(frame, arrays=stored.fetched(frame.arrays))
        return frame


def _share_unchanged(sample: Sample, frame: Frame, fetched: Frame) -> Sample:
    """Refer to a frame's stored arrays wherever the stages kept them or only appended channels."""
    arrays: dict[str, Array] = dict(sample.arrays)
    for name, new in sample.arrays.items():
        if not stored.is_stored(frame.arrays.get(name)):
            continue
        old = fetched.arrays[name]
        if new.ndim and new.dtype == old.dtype and _same_bits(new[: len(old)], old):
            appended = [new[len(old) :].copy()] if len(new) > len(old) else []
            arrays[name] = stored.concatenate([frame.arrays[name], *appended])
    return replace(sample, arrays=arrays)


def _same_bits(first: Array, second: Array) -> bool:
    bits = f"u{first.itemsize}"
    return np.array_equal(first.view(bits), second.view(bits))

"""Held-out windows: earlier simulation time as samples that no learner ever trains on.

A window is one held-out iteration. Nobody knows how long a simulation will run, so windows are
thinned as it grows: past the limit every other one is given up, and from then on half as many come
in. They stay spread evenly over the run, the first one stays for ever, and what a window holds
never changes, so that losses on it can be compared over the whole run.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from workflow.errors import CheckpointError
from workflow.protocols import Normaliser
from workflow.runtime.executor import Executor, object_exists
from workflow.types import Array, Box, Sample


@dataclass(frozen=True)
class HeldOutWindow:
    """Samples of one iteration, in order of box."""

    samples: tuple[Sample, ...]

    @property
    def name(self) -> str:
        first = self.samples[0]
        return f"{first.stream}/{first.iteration}"


class HeldOutWindows:
    """At most so many windows, and at most `keep` samples in all of them."""

    def __init__(self, *, windows: int, keep: int, normaliser: Normaliser | None) -> None:
        self._limit, self._keep, self._normaliser = windows, keep, normaliser
        self._windows: list[HeldOutWindow] = []  # oldest first
        self._stride, self._offered = 1, 0

    def __len__(self) -> int:
        return len(self._windows)

    def add(self, samples: Sequence[Sample]) -> None:
        """Take in the samples of a held-out iteration; boxes too many are left out evenly."""
        if not samples:
            return  # all of its boxes were dropped or lost
        if self._offered % self._stride == 0:
            ordered = sorted(samples, key=lambda s: s.key)
            kept = _spread(ordered, self._keep // self._limit)
            self._windows.append(HeldOutWindow(tuple(_copy_sample(sample) for sample in kept)))
        self._offered += 1
        if len(self._windows) > self._limit:
            self._windows = self._windows[::2]
            self._stride *= 2

    def collect(self, host: Executor, iterations: list[list[Any]]) -> None:
        """Bring the held-out samples of new iterations to the driver."""
        while iterations:
            packs = [host.fetch(p) for p in iterations.pop(0) if object_exists(host, p)]
            self.add([sample for pack in packs for sample in pack])

    def arrays(self, moments: Mapping[str, Array], *, rows: int) -> dict[str, dict[str, Array]]:
        """By window, oldest first: its samples as stacked, normalised arrays.

        `rows` is for all windows together. A window gives the same samples every time.
        """
        each = max(1, rows // self._limit)
        return {w.name: self._stacked(_spread(w.samples, each), moments) for w in self._windows}

    def newest(
        self, moments: Mapping[str, Array]
    ) -> tuple[str, dict[str, Array], dict[str, Array]]:
        """Name of the newest window, and its samples as arrays: as they are, and normalised."""
        window = self._windows[-1]
        raw = {n: np.stack([s.arrays[n] for s in window.samples]) for n in window.samples[0].arrays}
        return window.name, raw, self._stacked(window.samples, moments)

    def _stacked(self, samples: Sequence[Sample], moments: Mapping[str, Array]) -> dict[str, Array]:
        stacked = {name: np.stack([s.arrays[name] for s in samples]) for name in samples[0].arrays}
        if self._normaliser is None:
            return stacked
        return {n: self._normaliser.normalise(n, a, moments) for n, a in stacked.items()}

    # ------------------------------------------------------------ checkpoints

    def state(self) -> dict[str, Array]:
        """All that it holds: "data/<name>" (samples, ...), "about" (JSON as bytes), "counts"."""
        samples = [sample for window in self._windows for sample in window.samples]
        names = list(samples[0].arrays) if samples else []
        sizes = [len(window.samples) for window in self._windows]
        about = json.dumps(
            [names, sizes, [_sample_metadata(sample) for sample in samples]]
        ).encode()
        return {
            **{f"data/{name}": np.stack([s.arrays[name] for s in samples]) for name in names},
            "about": np.frombuffer(about, dtype=np.uint8),
            "counts": np.array([self._stride, self._offered], dtype=np.int64),
        }

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Go on from a state as if nothing had happened; CheckpointError when it is torn."""
        try:
            stride, offered = (int(n) for n in state["counts"])
            names, sizes, about = json.loads(np.asarray(state["about"]).tobytes())
            data = {name: state[f"data/{name}"] for name in names}
            samples = [_sample(told, data, i) for i, told in enumerate(about)]
        except (KeyError, ValueError, TypeError, IndexError) as e:
            raise CheckpointError(
                f"held-out windows: wanted counts, about and data that fit together, got "
                f"{sorted(state)} ({e!r}). Use an earlier checkpoint."
            ) from e
        ends = np.cumsum(sizes, dtype=int)
        self._windows = [
            HeldOutWindow(tuple(samples[end - size : end]))
            for size, end in zip(sizes, ends, strict=True)
        ]
        self._stride, self._offered = stride, offered


def _spread(samples: Sequence[Sample], most: int) -> tuple[Sample, ...]:
    """At most so many of the samples, evenly spread over them."""
    if len(samples) <= most:
        return tuple(samples)
    return tuple(samples[(2 * i + 1) * len(samples) // (2 * most)] for i in range(most))


def _copy_sample(sample: Sample) -> Sample:
    """With arrays of its own: else all that came with them would stay in memory."""
    return replace(sample, arrays={name: a.copy() for name, a in sample.arrays.items()})


def _sample_metadata(sample: Sample) -> list[Any]:
    """What a sample is besides its arrays, as plain values."""
    box = sample.box
    where = [box.index, box.offset, box.extent, box.host, box.particles]
    return [sample.stream, sample.iteration, sample.time_s, where]


def _sample(about: Sequence[Any], data: Mapping[str, Array], i: int) -> Sample:
    stream, iteration, time_s, (index, offset, extent, host, particles) = about
    box = Box(
        index=index, offset=tuple(offset), extent=tuple(extent), host=host, particles=particles
    )
    arrays = {name: rows[i] for name, rows in data.items()}
    return Sample(stream=stream, iteration=iteration, time_s=time_s, box=box, arrays=arrays)

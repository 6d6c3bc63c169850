"""Validation samples from across the simulation, which are never trained on.

A window is one held-out iteration; see `workflow.ingest.holding_out`. If there is one too many, the
window with the closest neighbours is discarded, unless it is the only one of its regime. The first
is always kept. Their contents never change, so losses are comparable throughout a run.

If a window has no room for all boxes, successive windows take different ones; see `rotate`. Losses
of one window can be compared between steps, but those of two windows may be of different boxes.

In an ensemble, a window is one held-out member. It fills while the member runs. Whenever there are
too many members, or outputs of one, every other is discarded and the admission rate is halved. The
outputs also take turns over the boxes. The members so far share all the room.

A fixed validation set is a single window.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from workflow.data.abilities.ragged import SHAPES, join, split
from workflow.data.arrays import stored
from workflow.data.protocols import Normaliser
from workflow.data.recipes import RawSamples
from workflow.data.types import Array, Box, Domain, Member, Sample
from workflow.errors import CheckpointError, PayloadLost
from workflow.ingest.descriptors import Regime
from workflow.ingest.detached import fetch_list
from workflow.ingest.holding_out import HeldOutLists
from workflow.runtime.executor import Executor
from workflow.scoring.score_units import EVALUATION_SAMPLES, Scoring
from workflow.system.prefixes import under
from workflow.training.validation.score_scale import ScoreScale
from workflow.training.validation.scoring import PART, LossRequest, stack
from workflow.training.validation.whole_outputs import WholeOutputs

log = logging.getLogger(__name__)

PART_BYTES = 2**26  # of the stored samples that a learner gathers at once
WHOLE = "whole/"
GOLDEN = (math.sqrt(5) - 1) / 2


@dataclass(frozen=True)
class HeldOutWindow:
    """The samples of one iteration or ensemble member, ordered by iteration and box.

    Attributes:
        samples: Those that are kept.
        turn: With which `rotate` selects among them; None in checkpoints that predate rotation.
        regime: The octave of its `Regime`, if that is known.
    """

    samples: tuple[Sample, ...]
    turn: int | None = None
    regime: int | None = None

    def select(self, most: int) -> tuple[Sample, ...]:
        """Return up to `most` samples, the same on every call."""
        if self.turn is None:
            return spread(self.samples, most)
        return rotate(self.samples, most, self.turn)

    @property
    def name(self) -> str:
        first = self.samples[0]
        return f"{first.stream}/{first.iteration}"


class HeldOutWindows:
    """Stores up to `windows` windows, with at most `keep` samples in total.

    `ragged` samples are joined instead of stacked; see `abilities.ragged`. `history` is the number
    of input frames of a time window. For `model` and `converts`, see `ScoreScale`. A network gets
    `batch_size` samples at once, and a learner up to `gathered`. `cut` gives a held-out sample the
    size of a training sample. `whole` keeps a few of them uncut.
    """

    def __init__(
        self,
        *,
        windows: int,
        keep: int,
        normaliser: Normaliser | None,
        ragged: bool = False,
        history: int = 0,
        model: object = None,
        converts: bool = True,
        batch_size: int = EVALUATION_SAMPLES,
        gathered: int = EVALUATION_SAMPLES,
        cut: Callable[[Sample], Sample] | None = None,
        whole: WholeOutputs | None = None,
    ) -> None:
        self.whole = whole
        self._limit = windows
        self._keep = keep
        self._normaliser = normaliser
        self._ragged = ragged
        self.history = history
        self.batch_size = batch_size
        self.scale = ScoreScale(normaliser, model, history, converts=converts)
        self._gathered = gathered
        self._cut = cut
        self._windows: list[HeldOutWindow] = []  # oldest first
        self._stride = 1  # one in so many held-out iterations becomes a window
        self._offered = 0  # held-out iterations so far
        self._members: dict[int, int] = {}  # running member -> steps between its kept outputs
        self._nodes_lost = 0
        self.is_fixed = False
        self.by_reference = False  # whether samples have stored arrays, which only learners fetch

    def __len__(self) -> int:
        return len(self._windows)

    def fix(self, samples: Sequence[Sample]) -> None:
        """Use these samples and no others, not even those of a checkpoint."""
        self._windows = [HeldOutWindow(tuple(samples), 0)]
        self.by_reference = any(stored.any_stored(sample.arrays) for sample in samples)
        self.is_fixed = True

    def _share(self, samples: int) -> int:
        """Return each window's part of a budget. Iterations leave room for all later ones."""
        is_divided = self._windows and (self.is_fixed or self._windows[0].samples[0].member)
        return max(1, samples // (len(self._windows) if is_divided else self._limit))

    def add(self, samples: Sequence[Sample], regime: Regime | None = None) -> None:
        """Add a held-out iteration, or the boxes whose turn it is if there are too many."""
        if not samples:
            return  # all of its boxes were dropped or lost
        if self.whole is not None:
            self.whole.offer(samples)
        if (member := samples[0].member) is not None:
            if member.index in self._members:
                self._extend(member, samples)
                return
            alive = self._members if member.running is None else member.running
            self._members = {i: n for i, n in self._members.items() if i in alive}
            self._members[member.index] = 1
        if self._offered % self._stride == 0:
            octave, box = regime or (None, None)
            is_known = any(window.regime == octave for window in self._windows)
            kept = self._kept_boxes(samples, self._offered, None if is_known else box)
            # Counting the windows with these same boxes keeps the two rotations out of step.
            period = 1 if member else _period(len(samples), len(kept))
            self._windows.append(HeldOutWindow(kept, self._offered // period, octave))
        self._offered += 1
        self._limit_windows(of_members=member is not None)

    def _limit_windows(self, *, of_members: bool) -> None:
        while len(self._windows) > self._limit:
            if of_members:
                self._windows = self._windows[::2]
                self._stride *= 2
            else:
                del self._windows[_most_redundant(self._windows)]
        if of_members:
            self._windows = [self._thinned(window) for window in self._windows]

    def apply_limits(self) -> None:
        """Let go of restored samples that do not fit, as a resume may have lowered the limits."""
        fits = all(len(window.samples) <= self._share(self._keep) for window in self._windows)
        if self.is_fixed or (fits and len(self) <= self._limit):
            return
        self._limit_windows(of_members=self.samples()[0].member is not None)
        room = self._share(self._keep)
        self._windows = [replace(one, samples=one.select(room)) for one in self._windows]

    def _kept_boxes(
        self, samples: Sequence[Sample], turn: int, box: int | None = None
    ) -> tuple[Sample, ...]:
        """Copy the samples to keep of one output, including that of a given box.

        A member's window needs room for several outputs.
        """
        if samples[0].member is None:
            most = self._keep // self._limit
        else:
            most = math.isqrt(self._keep // max(1, len(self._windows)))
        ordered = sorted(samples, key=lambda sample: sample.key)
        kept = rotate(ordered, most, turn)
        indices = [sample.box.index for sample in kept]
        if box not in indices and any(sample.box.index == box for sample in ordered):
            kept = tuple(sample for sample in ordered if sample.box.index in (box, *indices[1:]))
        if self._cut is not None:
            kept = tuple(map(self._cut, kept))
        self.by_reference |= any(stored.any_stored(sample.arrays) for sample in kept)
        return tuple(map(_copy_sample, kept))

    def _extend(self, member: Member, samples: Sequence[Sample]) -> None:
        """Add an output to its member's window, if that is kept."""
        for i, window in enumerate(self._windows):
            first = window.samples[0].member
            if first is None or first.index != member.index:
                continue
            outputs = member.step - first.step
            if outputs > 0 and outputs % self._members[member.index] == 0:
                added = self._kept_boxes(samples, (window.turn or 0) + outputs)
                self._windows[i] = self._thinned(replace(window, samples=window.samples + added))

    def _thinned(self, window: HeldOutWindow) -> HeldOutWindow:
        """Halve the outputs of a member's window until it fits its share."""
        first = window.samples[0].member
        if first is None:
            return window
        room = self._share(self._keep)
        kept = window.samples
        stride = self._members.get(first.index, 1)
        while len(kept) > room and kept[-1].iteration != kept[0].iteration:
            stride *= 2
            kept = tuple(s for s in kept if s.member and (s.member.step - first.step) % stride == 0)
        if first.index in self._members:
            self._members[first.index] = stride
        return replace(window, samples=rotate(kept, room, window.turn or 0))

    def selection(self, max_samples: int) -> list[Sample]:
        """Return the samples of `request`."""
        per_window = self._share(max_samples)
        return [sample for window in self._windows for sample in window.select(per_window)]

    def samples(self) -> list[Sample]:
        """Return the samples of all windows, oldest window first."""
        return [sample for window in self._windows for sample in window.samples]

    def fetch_new(self, executor: Executor, iterations: list[list[Any]]) -> None:
        """Fetch the samples of new held-out iterations to the driver, emptying `iterations`."""
        while iterations:
            packs = iterations.pop(0)
            if packs and self._offered % self._stride and not self._members:
                self._offered += 1  # it becomes no window, so its samples are not needed
                continue
            samples: list[Sample] = []
            for pack in packs:
                with suppress(PayloadLost):
                    samples += fetch_list(executor, pack)
            intact = [sample for sample in samples if stored.is_intact(sample.arrays.values())]
            with suppress(PayloadLost):  # while it was cut
                self.add(intact, packs.regime if isinstance(packs, HeldOutLists) else None)
        if not self.by_reference:
            return
        nodes_lost = executor.nodes_lost()
        if nodes_lost != self._nodes_lost:
            self._nodes_lost = nodes_lost
            self.discard_lost()

    def discard_lost(self) -> None:
        """Remove the samples whose stored frames are gone."""
        left = []
        for window in self._windows:
            intact = tuple(s for s in window.samples if stored.is_intact(s.arrays.values()))
            if intact:
                left.append(replace(window, samples=intact))
        self._windows = left

    def arrays(
        self, moments: Mapping[str, Array], *, max_samples: int
    ) -> Mapping[str, dict[str, Array]]:
        """Return the samples of `request` in this process: normalised arrays by window."""
        return self.request(moments, max_samples=max_samples).windows()

    def request(
        self, moments: Mapping[str, Array], *, max_samples: int, by_window: bool = False
    ) -> LossRequest:
        """Return a request for the losses on all windows, oldest first.

        `max_samples` is the budget for all windows together. The same samples are selected on
        every call. The losses are also taken in the units of training and, with `by_window`, on
        each window's own scale.
        """
        normalisation = (self._normaliser, dict(moments))
        per_window = self._share(max_samples)
        scale = self.scale.units(moments, [window.samples for window in self._windows])
        units, each = scale or ({}, [])
        parts = {}
        scorings = {}
        for i, window in enumerate(self._windows):
            own_units = each[i] if by_window and units and len(each) > 1 else None
            scoring = Scoring(batch_size=self.batch_size, units=units, window_units=own_units)
            scoring.as_trained = {}
            samples = window.select(per_window)
            size = self._part_size(samples[0])
            is_whole = len(samples) <= size and not self.by_reference
            for first in range(0, len(samples), size):
                name = window.name if is_whole else f"{window.name}{PART}{first}"
                parts[name] = RawSamples(self._raw(samples[first : first + size]), *normalisation)
                scorings[name] = scoring
        return LossRequest(parts, self.by_reference, scorings, has_scale=scale is not None)

    def _part_size(self, sample: Sample) -> int:
        """Return how many samples like this one a learner gathers at once: whole batches."""
        sample_bytes = sum(array.nbytes for array in sample.arrays.values())
        most = min(self._gathered, max(1, PART_BYTES // max(1, sample_bytes)))
        return most // self.batch_size * self.batch_size or most

    def members(self) -> dict[str, int]:
        """Return the ensemble member of each window that has one, by the window's name."""
        found = ((window.name, window.samples[0].member) for window in self._windows)
        return {name: member.index for name, member in found if member and not self.is_fixed}

    def newest(self) -> HeldOutWindow:
        """Return the newest window."""
        return self._windows[-1]

    def _raw(self, samples: Sequence[Sample]) -> dict[str, Array]:
        arrays = [sample.arrays for sample in samples]
        if self._ragged or not arrays:
            return join(arrays)
        return stack(arrays)

    # ------------------------------------------------------------ checkpoints

    def state(self) -> dict[str, Array]:
        """Return "data/<name>" (samples, ...), "counts", and JSON bytes "about" and "places".

        The whole outputs have the same under the prefix `WHOLE`.
        """
        state = self._own_state()
        if self.whole is not None and self.whole.samples():
            others = HeldOutWindows(windows=1, keep=1, normaliser=None)
            others.fix(self.whole.samples())
            state |= {WHOLE + name: array for name, array in others.state().items()}
        return state

    def _own_state(self) -> dict[str, Array]:
        samples = self.samples()
        names = list(samples[0].arrays) if samples else []
        sizes = [len(window.samples) for window in self._windows]
        about = json.dumps(
            [names, sizes, [_sample_metadata(sample) for sample in samples]]
        ).encode()
        places = {
            "turns": [window.turn for window in self._windows],
            "regimes": [window.regime for window in self._windows],
            "boxes": [_place(sample.box) for sample in samples],
            "fingerprints": [sample.fingerprint for sample in samples],
            "spreads": [sample.whole_spread for sample in samples],
            "parameters": [{n: float(v) for n, v in s.parameters.items()} for s in samples],
        }
        return {
            **{f"data/{name}": array for name, array in self._raw(samples).items()},
            "about": np.frombuffer(about, dtype=np.uint8),
            "places": np.frombuffer(json.dumps(places).encode(), dtype=np.uint8),
            **({"members": np.array([*self._members.items()], np.int64)} if self._members else {}),
            "counts": np.array([self._stride, self._offered], dtype=np.int64),
        }

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Restore a saved state without lost samples; raise CheckpointError if it is corrupt."""
        if self.is_fixed:
            return
        if self.whole is not None and (of_whole := under(WHOLE, state)):
            others = HeldOutWindows(windows=1, keep=1, normaliser=None)
            others._load_own_state(of_whole)
            self.whole.restore(others.samples())
        if missing := self._load_own_state(state):
            log.warning(
                "%d of %d validation samples are missing or damaged.",
                *(missing, missing + len(self.samples())),
            )

    def _load_own_state(self, state: Mapping[str, Array]) -> int:
        """Return the number of lost samples."""
        try:
            stride, offered = (int(n) for n in state["counts"])
            names, sizes, about = json.loads(np.asarray(state["about"]).tobytes())
            names += [name + SHAPES for name in names if f"data/{name}{SHAPES}" in state]
            data = {name: state[f"data/{name}"] for name in names}
            arrays = split(data)
            places = json.loads(np.asarray(state["places"]).tobytes())
            samples = [
                _placed(_sample(fields, own), places, i)
                for i, (fields, own) in enumerate(zip(about, arrays, strict=True))
            ]
            turns, regimes = places["turns"], places["regimes"]
            ends = np.cumsum(sizes, dtype=int)
            windows = [
                HeldOutWindow(tuple(samples[end - size : end]), turn, regime)
                for size, end, turn, regime in zip(sizes, ends, turns, regimes, strict=True)
            ]
        except (KeyError, ValueError, TypeError, IndexError) as e:
            raise CheckpointError(
                "The validation windows are corrupt: 'counts', 'about' and 'data' are missing or "
                f"inconsistent (found {sorted(state)}; {e!r}). Use an earlier checkpoint."
            ) from e
        self._windows = windows
        self._stride = stride
        self._offered = offered
        self.by_reference = stored.any_stored(data)
        self._members = {int(i): int(n) for i, n in state.get("members", ())}
        self.discard_lost()
        return len(samples) - len(self.samples())


def _most_redundant(windows: Sequence[HeldOutWindow]) -> int:
    """Return the index of the window that leaves the smallest gap, and if possible its regime.

    Neighbouring regimes count as one, until at most half of the windows are kept for them.
    """
    regimes = np.array([window.regime for window in windows], np.float64)
    regimes = np.nan_to_num(regimes - np.fmin.reduce(regimes))
    while len(np.unique(regimes)) > len(windows) // 2:
        regimes //= 2
    _, kinds, counts = np.unique(regimes, return_inverse=True, return_counts=True)
    is_alone = counts[kinds] == 1
    iterations = np.array([window.samples[0].iteration for window in windows])
    order = np.argsort(iterations, kind="stable")  # a restarted simulation repeats some
    inner = order[1:-1]
    gaps = iterations[order[2:]] - iterations[order[:-2]]
    return int(inner[np.lexsort((gaps, is_alone[inner]))[0]])


def rotate(samples: Sequence[Sample], most: int, turn: int) -> tuple[Sample, ...]:
    """Select up to `most` samples in their order, such that successive turns cover all of them.

    The selection advances in steps of the golden ratio, so it does not fall on one row or column of
    a grid of boxes.
    """
    count = len(samples)
    if count <= most:
        return tuple(samples)
    step = round(GOLDEN * count)
    while math.gcd(step, count) > 1:
        step += 1
    first = turn % _period(count, most) * most
    chosen = sorted((count // 2 + i * step) % count for i in range(first, first + most))
    return tuple(samples[i] for i in chosen)


def _period(count: int, most: int) -> int:
    """Return the turns after which `rotate` repeats.

    The number is odd, so that every second, fourth or eighth turn also covers all samples.
    """
    return math.ceil(count / most) | 1


def spread(samples: Sequence[Sample], most: int) -> tuple[Sample, ...]:
    """Select up to `most` evenly spaced samples."""
    if len(samples) <= most:
        return tuple(samples)
    return tuple(samples[(2 * i + 1) * len(samples) // (2 * most)] for i in range(most))


def _copy_sample(sample: Sample) -> Sample:
    """Copy a sample's arrays, so that they do not keep a larger shared buffer alive."""
    arrays = {name: a if stored.is_stored(a) else a.copy() for name, a in sample.arrays.items()}
    return replace(sample, arrays=arrays)


def _sample_metadata(sample: Sample) -> list[Any]:
    """Return a sample's fields, except its arrays, as JSON-compatible values."""
    box = sample.box
    where = [box.index, box.offset, box.extent, box.host, box.particles]
    of = sample.member
    member = [of.index, of.step, of.iteration] if of else []
    return [sample.stream, sample.iteration, sample.time_s, where, *member]


def _place(box: Box) -> list[Any]:
    """Return what locates a box in its simulation, as JSON-compatible values."""
    return [box.domain and vars(box.domain), box.tile]


def _placed(sample: Sample, places: Mapping[str, Any], index: int) -> Sample:
    """Give a sample its entries of the stored "places"."""
    fields, tile = places["boxes"][index]
    domain = fields and Domain(**{name: tuple(fields[name]) for name in fields})
    return replace(
        sample,
        box=replace(sample.box, domain=domain, tile=tuple(map(tuple, tile))),
        fingerprint=places["fingerprints"][index],
        parameters=places["parameters"][index],
        whole_spread=tuple(places["spreads"][index]),
    )


def _sample(about: Sequence[Any], arrays: Mapping[str, Array]) -> Sample:
    stream, iteration, time_s, (index, offset, extent, host, particles), *of = about
    known = dict(zip(("index", "step", "iteration"), of, strict=False))
    member = Member(**known, held_out=True) if of else None
    box = Box(
        index=index, offset=tuple(offset), extent=tuple(extent), host=host, particles=particles
    )
    return Sample(
        stream=stream, iteration=iteration, time_s=time_s, box=box, arrays=arrays, member=member
    )

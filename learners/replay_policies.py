"""What replay keeps, draws and evicts: choices that can be combined freely.

    replay: {keep: Uniform, draw: Uniform, evict: Uniform}     # the default: reservoir sampling
    replay: {keep: Everyone, evict: Oldest}                    # first in, first out
    replay: {draw: {use: "learners.replay_policies:ByLoss", power: 1}}

A bare name is looked up here. A choice is a frozen dataclass without a state of its own: what it
answers is a function of the samples that are held, of the newcomer and of draws that belong to the
offer or the training step. So a shard that was restored goes on as if nothing had happened.

The seams are in learners/protocols.py; how fast samples are taken in: workflow/training/pacing.py.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np

from learners.protocols import ReservoirView
from workflow.errors import ConfigError
from workflow.plugins import MAX_SIZE, at_most
from workflow.types import Array


@dataclass(frozen=True, kw_only=True)
class Uniform:
    """All alike. To keep: each sample ever offered has the same chance to be held.

    With `evict: Uniform` that is reservoir sampling (Vitter 1985, algorithm R): after n offers each
    is held with probability min(1, size / n).
    """

    def keeps(self, new: Any, held: ReservoirView, lot: int) -> bool:
        return lot < len(held)

    def draws(self, held: ReservoirView, count: int, rng: np.random.Generator) -> Array:
        return rng.choice(len(held), count, replace=False)

    def evicts(self, new: Any, held: ReservoirView, lot: int, rng: np.random.Generator) -> int:
        """The lot itself where it is a place: then it is an even draw from the places."""
        return lot if lot < len(held) else int(rng.integers(len(held)))


@dataclass(frozen=True, kw_only=True)
class Everyone:
    """To keep: every sample gets in. What is held depends on who is evicted.

    With `evict: Oldest` the newest are held (first in, first out), with `evict: Uniform` (first in,
    random out) older ones ever more rarely: each is still there after k further offers with
    probability (1 - 1 / size)^k.
    """

    def keeps(self, new: Any, held: ReservoirView, lot: int) -> bool:
        return True


@dataclass(frozen=True, kw_only=True)
class Oldest:
    """To evict: who came first."""

    def evicts(self, new: Any, held: ReservoirView, lot: int, rng: np.random.Generator) -> int:
        return int(held["number"].argmin())


@dataclass(frozen=True, kw_only=True)
class TimeBalanced:
    """To keep and to evict: an equal share of the places for each bin of simulation time.

    So a long quiet phase does not crowd out a short one. Within a bin each sample ever offered has
    the same chance to be held: that with the highest tag goes first. Nobody has to know how long
    the simulation will run: all of the time that is held is cut into `bins` bins at most, and when
    it has grown too long for them, two neighbours become one. A place in a bin that has few samples
    stays with the others.
    """

    bins: int = 16

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "bins")
        if self.bins < 2:
            raise ConfigError(f"TimeBalanced.bins: wanted at least 2, got {self.bins}.")

    def keeps(self, new: Any, held: ReservoirView, lot: int) -> bool:
        places, is_own = self._fullest(new, held)
        return not is_own or bool(new["tag"] < held["tag"][places].max())

    def evicts(self, new: Any, held: ReservoirView, lot: int, rng: np.random.Generator) -> int:
        places, _ = self._fullest(new, held)
        return int(places[held["tag"][places].argmax()])

    def _fullest(self, new: Any, held: ReservoirView) -> tuple[Array, bool]:
        """Places in the bin with the most samples, the new one counted; whether it is its own."""
        most = min(self.bins, len(held) // 2)  # two to a bin, or there is nothing to share
        bins = _bins(np.append(held["time_s"], new["time_s"]), most)
        counts = np.bincount(bins)
        own = bins[-1]
        is_own = bool(counts[own] == counts.max())
        fullest = own if is_own else counts.argmax()
        return np.flatnonzero(bins[:-1] == fullest), is_own


def _bins(times_s: Array, most: int) -> Array:
    """The bin of each time, from 0 up; their width is a power of two, so that bins are nested."""
    first, last = float(times_s.min()), float(times_s.max())
    if first == last or most < 2:
        return np.zeros(len(times_s), dtype=np.intp)
    width = 2.0 ** math.ceil(math.log2((last - first) / most))
    while math.floor(last / width) - math.floor(first / width) >= most:
        width *= 2
    return (np.floor(times_s / width) - math.floor(first / width)).astype(np.intp)


@dataclass(frozen=True, kw_only=True)
class ByLoss:
    """To draw: what is learnt worst comes more often. To evict: what is learnt best goes.

    The sample with the highest loss has rank 1, and is drawn in proportion to (1 / rank)^power
    (Schaul et al. 2016, rank-based); ranks bear losses of any scale or sign, and bound what a liar
    among the learners can do. One whose loss is not known yet ranks highest. Gradients are not
    weighted for it: what is learnt is weighted towards what is hard.

    Learners tell the loss of a batch, not of a row: what a batch has more than was expected of its
    rows is put down to them in equal parts, and as each meets others in every batch, its own share
    emerges. The losses of a step count from `lag` steps later on, however fast anybody is; `lag`
    must be above replay.prepare.
    """

    power: float = 0.7
    lag: int = 8

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "lag")
        if not 0 <= self.power < math.inf or self.lag < 2:
            raise ConfigError(
                "ByLoss: wanted power >= 0 (0: all alike) and lag >= 2, got "
                f"power {self.power}, lag {self.lag}."
            )

    def draws(self, held: ReservoirView, count: int, rng: np.random.Generator) -> Array:
        """Without replacement, one after the other: by the largest of weights with Gumbel noise."""
        mixed = rng.permutation(len(held))  # equal losses have no order
        loss = np.nan_to_num(held["loss"][mixed], nan=np.inf, posinf=np.inf)
        places = mixed[np.argsort(-loss, kind="stable")]
        keys = rng.gumbel(size=len(places)) - self.power * np.log(np.arange(1, len(places) + 1))
        found: Array = places[np.argsort(-keys, kind="stable")[:count]]
        return found

    def evicts(self, new: Any, held: ReservoirView, lot: int, rng: np.random.Generator) -> int:
        return int(np.nan_to_num(held["loss"], nan=np.inf, posinf=np.inf).argmin())

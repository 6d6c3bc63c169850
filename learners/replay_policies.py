"""Admission (`keep`), sampling (`draw`) and eviction (`evict`) policies, freely combinable.

    replay: {keep: Uniform, draw: Uniform, evict: Uniform}     # the default: reservoir sampling
    replay: {keep: Everyone, evict: Oldest}                    # first in, first out
    replay: {draw: {use: "learners.replay_policies:ByLoss", power: 1}}

Bare names are looked up in this module. Policies are stateless frozen dataclasses. They depend only
on the stored samples, the candidate and random draws seeded per candidate or step, so a restored
shard continues identically. The interfaces are in learners/protocols.py, and rate limiting is in
workflow/training/replay/pacing.py.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np

from learners.protocols import ReservoirView
from workflow.data.plugins import MAX_SIZE, at_most
from workflow.data.types import Array
from workflow.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class Uniform:
    """Admit, sample or evict uniformly at random.

    Uniform admission and eviction is reservoir sampling (Vitter 1985, algorithm R): each of n
    candidates is stored with probability min(1, size / n).
    """

    def keeps(self, new: Any, held: ReservoirView, lot: int) -> bool:
        return lot < len(held)

    def draws(self, held: ReservoirView, count: int, rng: np.random.Generator) -> Array:
        return rng.choice(len(held), count, replace=False)

    def evicts(self, new: Any, held: ReservoirView, lot: int, rng: np.random.Generator) -> int:
        """Reuse `lot` if it is a valid index, since it is then uniform; otherwise draw one."""
        return lot if lot < len(held) else int(rng.integers(len(held)))


@dataclass(frozen=True, kw_only=True)
class Everyone:
    """Admit every sample, so that the eviction policy alone determines the contents.

    With `evict: Oldest` the reservoir is a FIFO. With `evict: Uniform`, a sample survives k further
    insertions with probability (1 - 1 / size)^k.
    """

    def keeps(self, new: Any, held: ReservoirView, lot: int) -> bool:
        return True


@dataclass(frozen=True, kw_only=True)
class Oldest:
    """Evict the sample that arrived first."""

    def evicts(self, new: Any, held: ReservoirView, lot: int, rng: np.random.Generator) -> int:
        return int(held["number"].argmin())


@dataclass(frozen=True, kw_only=True)
class TimeBalanced:
    """Admit and evict so that each bin of simulation time gets equal capacity.

    This keeps a long quiet phase from crowding out a short one. Within a bin, all candidates are
    equally likely to be stored: the highest random tag is evicted first. Adjacent bins merge as the
    time span grows, so the simulation's length need not be known. Capacity that a bin does not use
    goes to the others.

    Attributes:
        bins: Maximum number of bins, at least 2.
    """

    bins: int = 16

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "bins")
        if self.bins < 2:
            raise ConfigError(f"TimeBalanced.bins must be at least 2, got {self.bins}.")

    def keeps(self, new: Any, held: ReservoirView, lot: int) -> bool:
        places, is_own = self._fullest(new, held)
        return not is_own or bool(new["tag"] < held["tag"][places].max())

    def evicts(self, new: Any, held: ReservoirView, lot: int, rng: np.random.Generator) -> int:
        places, _ = self._fullest(new, held)
        return int(places[held["tag"][places].argmax()])

    def _fullest(self, new: Any, held: ReservoirView) -> tuple[Array, bool]:
        """Return the indices in the fullest bin, counting `new`, and whether `new` is in it."""
        most = min(self.bins, len(held) // 2)  # balancing needs two samples per bin
        bins = _bins(np.append(held["time_s"], new["time_s"]), most)
        counts = np.bincount(bins)
        own = bins[-1]
        is_own = bool(counts[own] == counts.max())
        fullest = own if is_own else counts.argmax()
        return np.flatnonzero(bins[:-1] == fullest), is_own


def _bins(times_s: Array, most: int) -> Array:
    """Return each time's zero-based bin. Widths are powers of two so that bins nest."""
    first, last = float(times_s.min()), float(times_s.max())
    if first == last or most < 2:
        return np.zeros(len(times_s), dtype=np.intp)
    width = 2.0 ** math.ceil(math.log2((last - first) / most))
    while math.floor(last / width) - math.floor(first / width) >= most:
        width *= 2
    return (np.floor(times_s / width) - math.floor(first / width)).astype(np.intp)


@dataclass(frozen=True, kw_only=True)
class RegimeBalanced:
    """Admit and evict so that a long stream's rare regimes stay in the reservoir.

    The sample with the highest product of three numbers leaves: how many samples have its octave
    of pace, how many have its octave of spread, and a tag between 0 and 1. The tags follow the
    golden ratio, so the samples that stay are spread evenly over each regime. As `keep`, the policy
    also draws more recent samples once most of these cannot stay.

    Attributes:
        long_fraction: To which `replay_fraction` sinks as the stream outgrows the reservoir.
    """

    long_fraction: float = 0.6

    def __post_init__(self) -> None:
        if not 0 <= self.long_fraction <= 1:
            raise ConfigError(
                f"RegimeBalanced.long_fraction must be from 0 to 1, got {self.long_fraction}."
            )

    def keeps(self, new: Any, held: ReservoirView, lot: int) -> bool:
        return not held.regimes().most_surplus(new)[1]

    def evicts(self, new: Any, held: ReservoirView, lot: int, rng: np.random.Generator) -> int:
        return held.regimes().most_surplus(new)[0]

    def replay_fraction(self, configured: float, kept: float) -> float:
        return min(configured, kept * configured + (1 - kept) * self.long_fraction)


@dataclass(frozen=True, kw_only=True)
class ByLoss:
    """Sample high-loss samples more often, or evict the sample with the lowest loss.

    Sampling is proportional to (1 / rank)^power, where the highest loss has rank 1 (Schaul et al.
    2016, rank-based). Ranks handle losses of any scale or sign and limit a Byzantine learner's
    influence. Unknown losses rank first. There is no importance weighting, so training is biased
    towards hard samples.

    Learners report one loss per batch. Its difference from the expected loss is attributed equally
    to its samples, and per-sample estimates emerge because batches mix samples differently.

    Attributes:
        power: Strength of the prioritisation; 0 is uniform.
        lag: Steps until a loss takes effect, regardless of timing. Must exceed replay.prefetch.
    """

    power: float = 0.7
    lag: int = 8

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "lag")
        if not 0 <= self.power < math.inf or self.lag < 2:
            raise ConfigError(
                f"ByLoss requires power >= 0 (0 is uniform) and lag >= 2, got power {self.power}, "
                f"lag {self.lag}."
            )

    def draws(self, held: ReservoirView, count: int, rng: np.random.Generator) -> Array:
        """Sample without replacement by the Gumbel top-k trick."""
        mixed = rng.permutation(len(held))  # break ties at random
        loss = np.nan_to_num(held["loss"][mixed], nan=np.inf, posinf=np.inf)
        places = mixed[np.argsort(-loss, kind="stable")]
        keys = rng.gumbel(size=len(places)) - self.power * np.log(np.arange(1, len(places) + 1))
        found: Array = places[np.argsort(-keys, kind="stable")[:count]]
        return found

    def evicts(self, new: Any, held: ReservoirView, lot: int, rng: np.random.Generator) -> int:
        return int(np.nan_to_num(held["loss"], nan=np.inf, posinf=np.inf).argmin())


def may_use_descriptors(policy: object) -> bool:
    """Return whether readers must describe the samples for a policy, as they do for any user's."""
    return type(policy) not in (Uniform, Everyone, Oldest, TimeBalanced, ByLoss)

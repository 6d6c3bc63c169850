"""Arguments that an actor completes on its own machine, from stored arrays."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import accumulate
from typing import Any, Protocol

import numpy as np

from workflow.data.abilities import ragged
from workflow.data.abilities.context_arrays import context_of, statistics, without_context
from workflow.data.abilities.transform_abilities import (
    HasScale,
    NormalisesByChannel,
    power_law_of,
    supports,
)
from workflow.data.arrays import scans, stored
from workflow.data.protocols import Normaliser
from workflow.data.types import Array, Batch
from workflow.system.process.control_groups import usable_cores

KERNEL_VALUES = 2**18  # in an array, from which it pays to load the compiled loop
THREAD_BYTES = 2**23  # of an array, for each thread that fills it
MAX_THREADS = min(4, usable_cores())

Scale = tuple[Array, Array]  # the mean and the standard deviation, float64, shaped to broadcast


class Deferred(ABC):
    """An argument of an actor's method that the executor replaces just before the call."""

    @abstractmethod
    def apply(self, method: Callable[[Any], Any]) -> Any:
        """Call `method` with the actual argument, and return what the caller is to receive."""


def invoke(method: Callable[..., Any], arguments: Sequence[Any]) -> Any:
    """Call a method, completing its `Deferred` arguments. Those inside lists are left to it."""
    i = next((i for i, value in enumerate(arguments) if isinstance(value, Deferred)), None)
    if i is None:
        return method(*arguments)
    before = arguments[:i]
    after = arguments[i + 1 :]
    return arguments[i].apply(lambda value: invoke(method, [*before, value, *after]))


def by_channel(normaliser: Normaliser | None, name: str, ndim: int) -> bool:
    """Return whether each piece of a sample's array can be measured and normalised on its own."""
    if ndim <= 1 or not supports(normaliser, NormalisesByChannel):
        return False
    return bool(normaliser.by_channel(name))


def channel_scale(
    normaliser: Normaliser | None, name: str, shape: tuple[int, ...], moments: Mapping[str, Array]
) -> Scale | None:
    """Return the scale of an array (samples, ...), if that is one pair of numbers per channel.

    The mean and the std then have the shape (channels, 1, ..., 1). A normaliser's own `scale` may
    have another shape or precision, or depend on the values. Only its `normalise` can apply that.
    """
    if not by_channel(normaliser, name, len(shape) - 1):
        return None
    assert supports(normaliser, HasScale), "a normaliser with by_channel needs scale"
    unknown = np.broadcast_to(np.nan, shape)  # a scale that depends on the values becomes NaN
    if power_law_of(normaliser, name, unknown, moments):
        return None
    mean, std = map(np.asarray, normaliser.scale(name, unknown, moments))
    if not 0 < mean.ndim < len(shape):
        return None
    per_channel = (shape[-mean.ndim],) + (1,) * (mean.ndim - 1)
    for values in (mean, std):
        if values.shape != per_channel or values.dtype != np.float64 or np.isnan(values).any():
            return None
    return mean, std


@dataclass(frozen=True)
class RawSamples:
    """Samples as replay keeps them, and the means to normalise them.

    Attributes:
        arrays: By name, stacked as (samples, ...) or joined as in `abilities.ragged`. They may be
            stored arrays.
        normaliser: Is applied to each array, if given.
        moments: Its statistics.
    """

    arrays: Mapping[str, Array]
    normaliser: Normaliser | None
    moments: Mapping[str, Array]

    def buffers(self, allocate: Callable[..., Array] = np.empty) -> dict[str, Array]:
        """Return uninitialised arrays for `gather`, made by `allocate(shape, dtype)`."""
        return {
            name: allocate(array.shape, np.float32 if array.dtype == np.float64 else array.dtype)
            for name, array in without_context(self.arrays).items()
        }

    def gather(self, out: dict[str, Array] | None = None) -> dict[str, Array]:
        """Fill `out`, or new arrays, with the normalised samples. Any context is added.

        Raises:
            PayloadLost: A frame was lost with its machine.
        """
        out = self.buffers() if out is None else out
        values = stored.fetch(stored.pieces_in(self.arrays[name] for name in out))
        for name, buffer in out.items():
            array: Any = self.arrays[name]
            if stored.is_stored(array):
                parts = [values[piece.id].reshape(-1) for piece in array.pieces]
            elif array.size >= KERNEL_VALUES:
                parts = [array.reshape(-1)]
            else:
                buffer[...] = self._normalised(name, array)
                continue
            scale = self.scale(name)
            if self.normaliser is None or (scale and _can_normalise(buffer, parts, scale)):
                _fill(buffer, parts, scale)
                continue
            raw = buffer if buffer.dtype == array.dtype else np.empty(array.shape, array.dtype)
            _fill(raw, parts, None)
            buffer[...] = self._normalised(name, np.asarray(raw))
        context = context_of(self.arrays)
        if context:
            return out | context | statistics(self.arrays, self.normaliser, self.moments)
        return out

    def _normalised(self, name: str, raw: Array) -> Array:
        if self.normaliser is None:
            return raw
        if raw.dtype.kind != "f" and ragged.is_ragged(self.arrays):
            return raw
        if name + ragged.SHAPES not in self.arrays:
            return self.normaliser.normalise(name, raw, self.moments)
        scaled = [
            ragged.scale("normalise", self.normaliser, name, sample, self.moments).reshape(-1)
            for sample in ragged.split_array(raw, self.arrays[name + ragged.SHAPES])
        ]
        return np.concatenate(scaled)

    def scale(self, name: str) -> Scale | None:
        """Return an array's scale, if it is normalised by channel as (values - mean) / std."""
        return channel_scale(self.normaliser, name, self.arrays[name].shape, self.moments)


class DefersCuts(Protocol):
    def raw_samples(
        self, raw: Mapping[str, Array], moments: Mapping[str, Array], rng: np.random.Generator
    ) -> RawSamples:
        """Like calling this `Sampler`, but leave the cutting and normalising to the learner."""


def _cells_per_channel(out: Array, scale: Scale) -> int:
    return math.prod(out.shape[out.ndim - scale[0].ndim + 1 :])


def _can_normalise(out: Array, parts: Sequence[Array], scale: Scale) -> bool:
    """Return whether `_fill` can apply a scale to these parts."""
    cells = _cells_per_channel(out, scale)
    return out.dtype == np.float32 and cells > 0 and not any(len(part) % cells for part in parts)


def _fill(out: Array, parts: Sequence[Array], scale: Scale | None) -> None:
    """Copy and normalise in one pass, with the same bits as the normaliser.

    Args:
        out: Receives the result, (samples, ...).
        parts: Its values, as flat pieces. With a `scale`, each consists of whole channels.
        scale: See `RawSamples.scale`.
    """
    kernels: Any = scale and scans.kernels()
    flat = np.asarray(out).reshape(-1)
    waiting = iter([*zip(accumulate(map(len, parts), initial=0), parts, strict=False)])

    def work() -> None:
        for start, part in waiting:
            if scale is None:
                flat[start : start + len(part)] = part
                continue
            mean, std = scale
            cells = _cells_per_channel(out, scale)
            source, channels = part.reshape(-1, cells), flat.reshape(-1, cells)
            kernels.standardise(source, mean.ravel(), std.ravel(), start // cells, channels)

    count = min(out.nbytes // THREAD_BYTES, len(parts), MAX_THREADS)
    with ThreadPoolExecutor(MAX_THREADS) as threads:
        helpers = [threads.submit(work) for _ in range(count - 1)]
        work()
    for helper in helpers:
        helper.result()


@dataclass(frozen=True)
class BatchRecipe(Deferred):
    """A micro-batch whose learner gathers it. `batch` has everything but the arrays."""

    batch: Batch
    samples: RawSamples

    @property
    def step(self) -> int:
        return self.batch.step

    @property
    def part(self) -> int:
        return self.batch.part

    def gather(self, out: dict[str, Array] | None = None) -> Batch:
        """Return the micro-batch; see `RawSamples.gather`."""
        return replace(self.batch, arrays=self.samples.gather(out), digest="")

    def apply(self, method: Callable[[Any], Any]) -> Any:
        return method(self.gather())


def arrays_of(item: Batch | BatchRecipe) -> Mapping[str, Array]:
    """Return the arrays (samples, ...) of a batch, or the raw ones of a recipe."""
    return item.samples.arrays if isinstance(item, BatchRecipe) else item.arrays


class LazyWindows(Mapping[str, dict[str, Array]]):
    """Normalised arrays by validation window, gathered on each access to bound the memory."""

    def __init__(self, windows: Mapping[str, RawSamples]) -> None:
        self._windows = windows

    def __getitem__(self, name: str) -> dict[str, Array]:
        return self._windows[name].gather()

    def __iter__(self) -> Iterator[str]:
        return iter(self._windows)

    def __len__(self) -> int:
        return len(self._windows)

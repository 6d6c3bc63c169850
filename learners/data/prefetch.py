"""Copy the next micro-batch to a GPU during the current one, and normalise it there."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, fields
from functools import cache, cached_property, partial

import numpy as np
import torch
from torch import Tensor

from workflow.data.abilities.context_arrays import without_context
from workflow.data.arrays.stored import count_non_finite, is_stored
from workflow.data.recipes import BatchRecipe, RawSamples, arrays_of
from workflow.data.types import Array, Batch


@dataclass(frozen=True)
class DeviceCopy:
    """A float32 array that the copy stream is sending to a GPU.

    Attributes:
        tensor: The values on the GPU, (samples, ...). Access them through `use`.
        arrived: Marks the end of the copy.
        has_nan: Whether any value is NaN.
        scale: The mean and the standard deviation on the GPU, (2, ...), if the values are raw.
    """

    tensor: Tensor
    arrived: torch.cuda.Event
    has_nan: bool
    scale: Tensor | None

    def use(self) -> Tensor:
        """Return the normalised tensor, once, for the current stream. The CPU does not wait."""
        stream = torch.cuda.current_stream(self.tensor.device)
        stream.wait_event(self.arrived)
        self.tensor.record_stream(stream)  # or the next copy could reuse its memory too early
        if self.scale is not None:  # in float64, for the same bits as on the CPU
            self.scale.record_stream(stream)
            mean, std = self.scale
            torch.mul(self.tensor - mean, std.reciprocal(), out=self.tensor)
        return self.tensor


Inputs = tuple[Mapping[str, Array], dict[str, DeviceCopy]]


@dataclass(frozen=True, kw_only=True)
class PrefetchedBatch(Batch):
    """A micro-batch with copies of its float32 arrays on a GPU.

    A model may change its inputs, so the copies are used only once. A repeated computation starts
    from `arrays`, as does a batch that `dataclasses.replace` has made from this one.
    """

    _unused: list[Inputs] = field(init=False, default_factory=list, compare=False)

    def take(self) -> Inputs:
        """Return arrays and copies for `to_tensors`. An array that has a copy may be raw."""
        return self._unused.pop() if self._unused else (self.arrays, {})


class _HostArrays(Mapping[str, Array]):
    """The arrays of a recipe, which the CPU normalises only if they are read."""

    def __init__(self, samples: RawSamples) -> None:
        self._samples = samples

    @cached_property
    def _arrays(self) -> dict[str, Array]:
        return self._samples.gather()

    def __getitem__(self, name: str) -> Array:
        return self._arrays[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._arrays)

    def __len__(self) -> int:
        return len(self._arrays)


def has_nan(source: Array, values: Array) -> bool:
    """Return whether values contain NaN. They are not read if their stored source is finite."""
    if is_stored(source) and not count_non_finite(source):
        return False
    return bool(np.isnan(values.min(initial=0)))


def prefetcher(item: Batch | BatchRecipe, device: torch.device) -> Callable[[], Batch]:
    """Allocate pinned memory for a micro-batch's floating-point arrays.

    Args:
        item: The micro-batch.
        device: The GPU.

    Returns:
        A function for another thread. It fills that memory, starts the copies to the GPU, and
        returns a `PrefetchedBatch` without waiting for them.
    """
    # PyTorch reuses pinned memory once it is released and its copy has ended.
    pinned = {
        name: torch.empty(array.shape, dtype=torch.float32, pin_memory=True)
        for name, array in without_context(arrays_of(item)).items()
        if array.dtype in (np.float32, np.float64)
    }
    return partial(_prefetch, item, pinned, _copy_stream(device), device)


def _prefetch(
    item: Batch | BatchRecipe,
    pinned: dict[str, Tensor],
    stream: torch.cuda.Stream,
    device: torch.device,
) -> Batch:
    staged: dict[str, Array] = {name: tensor.numpy() for name, tensor in pinned.items()}
    arrays, scales = _fill(item, staged)
    copies = {}
    with torch.cuda.stream(stream):
        for name, tensor in pinned.items():
            values = tensor.to(device, non_blocking=True)
            scale = None
            if name in scales:
                scale = torch.from_numpy(scales[name]).pin_memory().to(device, non_blocking=True)
            invalid = has_nan(arrays_of(item)[name], staged[name])  # the GPU would make us wait
            copies[name] = DeviceCopy(values, stream.record_event(), invalid, scale)
    described = item if isinstance(item, Batch) else item.batch
    batch = PrefetchedBatch(**{f.name: vars(described)[f.name] for f in fields(Batch)})
    batch._unused.append((arrays, copies))
    if isinstance(item, BatchRecipe):
        vars(batch).update(arrays=_HostArrays(item.samples), digest="")
    return batch


def _fill(
    item: Batch | BatchRecipe, staged: dict[str, Array]
) -> tuple[Mapping[str, Array], dict[str, Array]]:
    """Write a micro-batch to `staged`. Return all its arrays, and the scales of the raw ones."""
    if isinstance(item, Batch):
        for name, array in staged.items():
            array[...] = item.arrays[name]
        return item.arrays, {}
    samples = item.samples
    single = [name for name in staged if samples.arrays[name].dtype == np.float32]
    scales = {name: np.stack(scale) for name in single if (scale := samples.scale(name))}
    others = samples.buffers() | staged
    raw = {name: others.pop(name) for name in scales}
    RawSamples(without_context(samples.arrays), None, {}).gather(raw)
    return raw | samples.gather(others), scales


@cache
def _copy_stream(device: torch.device) -> torch.cuda.Stream:
    """Return the same stream each time, because PyTorch caches freed memory by stream."""
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]

"""Copy the next micro-batch to a GPU while that computes the current one."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, fields
from functools import cache, partial

import numpy as np
import torch
from torch import Tensor

from workflow.context_arrays import without_context
from workflow.recipes import BatchRecipe
from workflow.types import Array, Batch


@dataclass(frozen=True)
class DeviceCopy:
    """A float32 array that the copy stream is sending to a GPU.

    Attributes:
        tensor: The values on the GPU, (samples, ...). Access them through `use`.
        arrived: Marks the end of the copy.
        has_nan: Whether any value is NaN.
    """

    tensor: Tensor
    arrived: torch.cuda.Event
    has_nan: bool

    def use(self) -> Tensor:
        """Return the tensor for use on the current stream. The CPU does not wait."""
        stream = torch.cuda.current_stream(self.tensor.device)
        stream.wait_event(self.arrived)
        self.tensor.record_stream(stream)  # or the next copy could reuse its memory too early
        return self.tensor


@dataclass(frozen=True, kw_only=True)
class PrefetchedBatch(Batch):
    """A micro-batch with copies of its float32 arrays on a GPU.

    A model may change its inputs, so each copy is removed when it is used. A repeated computation
    starts from `arrays`, as does a batch that `dataclasses.replace` has made from this one.
    """

    copies: dict[str, DeviceCopy] = field(init=False, default_factory=dict, compare=False)


def arrays_of(item: Batch | BatchRecipe) -> Mapping[str, Array]:
    """Return the arrays (samples, ...) of a batch, or the raw ones of a recipe."""
    return item.arrays if isinstance(item, Batch) else item.samples.arrays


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
    filled = _fill(item, staged)
    batch = PrefetchedBatch(**{f.name: vars(filled)[f.name] for f in fields(Batch)})
    with torch.cuda.stream(stream):
        for name, tensor in pinned.items():
            on_device = tensor.to(device, non_blocking=True)
            arrived = stream.record_event()
            # The minimum is NaN if any value is. Asking the GPU later would mean waiting for it.
            has_nan = bool(np.isnan(staged[name].min(initial=0)))
            batch.copies[name] = DeviceCopy(on_device, arrived, has_nan)
    return batch


def _fill(item: Batch | BatchRecipe, staged: dict[str, Array]) -> Batch:
    """Write a micro-batch's normalised values to the `staged` arrays, and return the batch."""
    if not isinstance(item, Batch):
        return item.gather(item.samples.buffers() | staged)
    for name, array in staged.items():
        array[...] = item.arrays[name]
    return item


@cache
def _copy_stream(device: torch.device) -> torch.cuda.Stream:
    """Return the same stream each time, because PyTorch caches freed memory by stream."""
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]

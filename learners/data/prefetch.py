"""Prepare the next micro-batch on a GPU, during the current one and on a stream of its own."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, fields
from functools import cached_property

import numpy as np
import torch
from torch import Tensor

from learners.data.frame_cache import FrameCache
from workflow.data.abilities.context_arrays import without_context
from workflow.data.arrays import stored
from workflow.data.arrays.stored import StoredArray
from workflow.data.recipes import BatchRecipe, RawSamples, arrays_of
from workflow.data.types import Array, Batch


@dataclass(frozen=True)
class DeviceCopy:
    """A normalised float32 array that the copy stream is preparing on a GPU.

    Attributes:
        tensor: The values on the GPU, (samples, ...). Access them through `use`.
        arrived: Marks the end of that work.
        has_nan: Whether any value is NaN.
    """

    tensor: Tensor
    arrived: torch.cuda.Event
    has_nan: bool

    def use(self) -> Tensor:
        """Return the tensor, for the current stream. The CPU does not wait."""
        stream = torch.cuda.current_stream(self.tensor.device)
        stream.wait_event(self.arrived)
        self.tensor.record_stream(stream)  # or the next copy could reuse its memory too early
        return self.tensor


Inputs = tuple[Mapping[str, Array], dict[str, DeviceCopy]]


@dataclass(frozen=True, kw_only=True)
class PrefetchedBatch(Batch):
    """A micro-batch with copies of its floating-point arrays on a GPU.

    A model may change its inputs, so the copies are used only once. A repeated computation starts
    from `arrays`, as does a batch that `dataclasses.replace` has made from this one.
    """

    _unused: list[Inputs] = field(init=False, default_factory=list, compare=False)

    def take(self) -> Inputs:
        """Return arrays and copies for `to_tensors`. An array with a copy may be raw and stored."""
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
    if stored.is_stored(source) and not stored.count_non_finite(source):
        return False
    return bool(np.isnan(values.min(initial=0)))


class Prefetcher:
    """Puts the micro-batches of one learner on its GPU."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        self.frames = FrameCache(device)

    def __call__(self, item: Batch | BatchRecipe) -> PrefetchedBatch:
        """Start that work, without waiting for the GPU."""
        raw = arrays_of(item)
        with torch.cuda.stream(self._stream):
            cached = self._assembled(item.samples) if isinstance(item, BatchRecipe) else {}
            pinned = {
                name: torch.empty(array.shape, dtype=torch.float32, pin_memory=True)
                for name, array in without_context(raw).items()
                if name not in cached and array.dtype in (np.float32, np.float64)
            }
            arrays = _filled(item, pinned, skipped=cached)
            copied = {name: one.to(self._device, non_blocking=True) for name, one in pinned.items()}
            arrived = self._stream.record_event()
        copies = {n: DeviceCopy(t, arrived, has_nan(raw[n], arrays[n])) for n, t in copied.items()}
        for name, tensor in cached.items():  # which has no infinite value
            copies[name] = DeviceCopy(tensor, arrived, stored.count_non_finite(raw[name]) > 0)
            arrays[name] = raw[name]
        described = item if isinstance(item, Batch) else item.batch
        batch = PrefetchedBatch(**{f.name: vars(described)[f.name] for f in fields(Batch)})
        batch._unused.append((arrays, copies))
        if isinstance(item, BatchRecipe):
            vars(batch).update(arrays=_HostArrays(item.samples), digest="")
        return batch

    def _assembled(self, samples: RawSamples) -> dict[str, Tensor]:
        """Return those arrays that the GPU can make from its frames."""
        tensors = {}
        for name, array in without_context(samples.arrays).items():
            whole: object = array
            if isinstance(whole, StoredArray) and whole.dtype.kind == "f":
                scale = samples.scale(name)
                tensor = None if scale is None else self.frames.assemble(whole, scale)
                if tensor is not None:
                    tensors[name] = tensor
        return tensors


def _filled(
    item: Batch | BatchRecipe, pinned: Mapping[str, Tensor], *, skipped: Mapping[str, Tensor]
) -> dict[str, Array]:
    """Write a micro-batch's normalised values to `pinned`. Return all arrays but the `skipped`."""
    staged: dict[str, Array] = {name: tensor.numpy() for name, tensor in pinned.items()}
    if isinstance(item, Batch):
        for name, array in staged.items():
            array[...] = item.arrays[name]
        return dict(item.arrays)
    others = {name: array for name, array in item.samples.buffers().items() if name not in skipped}
    return item.samples.gather(others | staged)

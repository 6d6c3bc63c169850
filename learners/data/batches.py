"""Turn what replay sends to a learner into batches of arrays.

Small samples arrive as a finished `Batch`. Large ones arrive as a `BatchRecipe`, which lists stored
frames for the learner to gather and normalise.
"""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

import numpy as np
import torch

from learners.data.prefetch import arrays_of, prefetcher
from workflow.ragged import is_ragged
from workflow.recipes import BatchRecipe, RawSamples
from workflow.stored import count_non_finite
from workflow.types import Array, Batch

MAX_AHEAD_BYTES = 2**28  # on the CPU, preparing a larger batch early is not worth its memory


class GatheredArray(np.ndarray[Any, Any]):
    """Memory that belongs to one batch, so that a model can use it without a copy.

    Attributes:
        restore: Gathers the values into the given array again.
        lent: Whether a model may have changed the values.
        finite: Whether they are known to have no invalid cells.
    """

    restore: Callable[[Array], object]
    lent = False
    finite = False

    def lend(self) -> Array:
        """Return a writable view. The values are gathered again if they were lent before."""
        if self.lent:
            self.restore(self)
        self.lent = True
        return np.asarray(self)


def gathered(items: Sequence[Any], device: torch.device | None = None) -> Iterator[Batch]:
    """Yield micro-batches in order. A thread prepares the next one while the caller computes.

    Args:
        items: A `Batch` or `BatchRecipe` for each.
        device: If this is a GPU, the thread also starts to copy the arrays there.

    Yields:
        Batches of normalised arrays (samples, ...).

    Raises:
        PayloadLost: A frame was lost with its machine.
    """
    gpu = device if device is not None and device.type == "cuda" else None
    has_recipes = any(isinstance(item, BatchRecipe) for item in items)
    if not items or (gpu is None and not has_recipes):
        yield from items
        return
    with ThreadPoolExecutor(max_workers=1) as thread:
        # No variable refers to a yielded batch, so its memory is free once the caller releases it.
        if gpu is None and sum(a.nbytes for a in arrays_of(items[0]).values()) > MAX_AHEAD_BYTES:
            yield from (_submit(thread, item, None).result() for item in items)
            return
        pending = [_submit(thread, items[0], gpu)]
        for item in items[1:]:
            pending.append(_submit(thread, item, gpu))
            yield pending.pop(0).result()
        yield pending.pop().result()


def _submit(
    thread: ThreadPoolExecutor, item: Batch | BatchRecipe, gpu: torch.device | None
) -> Future[Batch]:
    """Allocate a batch's memory, and let the thread fill it."""
    if gpu is not None and not is_ragged(arrays_of(item)):  # ragged ones are collated on the CPU
        return thread.submit(prefetcher(item, gpu))
    if isinstance(item, Batch):
        return thread.submit(lambda: item)
    # Allocate in the calling thread, whose heap holds the memory of earlier batches.
    buffers: dict[str, Any] = item.samples.buffers(GatheredArray)
    for name, buffer in buffers.items():
        buffer.restore = partial(_restore, item.samples, name)
        buffer.finite = not count_non_finite(item.samples.arrays[name])
    return thread.submit(item.gather, buffers)


def _restore(samples: RawSamples, name: str, buffer: Array) -> None:
    samples.gather({name: buffer})

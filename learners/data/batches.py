"""Turn what replay sends to a learner into batches of arrays.

Samples arrive raw, as a `BatchRecipe`, and the learner normalises them on its device. A finished
`Batch` comes from a user's replay shard, from a sampler, and with votes.
"""

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

import numpy as np

from learners.data.prefetch import Prefetcher, has_nan
from workflow.data.abilities.ragged import is_ragged
from workflow.data.arrays.stored import any_stored
from workflow.data.recipes import BatchRecipe, RawSamples, arrays_of
from workflow.data.types import Array, Batch
from workflow.system.processes import run_in_background

MIN_AHEAD_BYTES = 2**18  # a smaller batch is prepared in less time than a thread takes to wake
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


def gathered(items: Sequence[Any], gpu: Prefetcher | None = None) -> Iterator[Batch]:
    """Yield micro-batches in order. A thread prepares the next one while the caller computes.

    Args:
        items: A `Batch` or `BatchRecipe` for each.
        gpu: If given, the thread prepares the arrays on its device.

    Yields:
        Batches of normalised arrays (samples, ...).

    Raises:
        PayloadLost: A frame was lost with its machine.
    """
    first = arrays_of(items[0]) if items else {}
    size_bytes = sum(array.nbytes for array in first.values())
    is_quick = gpu is None and size_bytes < MIN_AHEAD_BYTES and not any_stored(first)
    if is_quick or not items:
        yield from (item.gather() if isinstance(item, BatchRecipe) else item for item in items)
        return
    with ThreadPoolExecutor(max_workers=1, initializer=run_in_background) as thread:
        # No variable refers to a yielded batch, so its memory is free once the caller releases it.
        if gpu is None and size_bytes > MAX_AHEAD_BYTES:
            yield from (_submit(thread, item, None).result() for item in items)
            return
        pending = [_submit(thread, items[0], gpu)]
        for item in items[1:]:
            pending.append(_submit(thread, item, gpu))
            yield pending.pop(0).result()
        yield pending.pop().result()


def _submit(
    thread: ThreadPoolExecutor, item: Batch | BatchRecipe, gpu: Prefetcher | None
) -> Future[Batch]:
    """Allocate a batch's memory, and let the thread fill it."""
    if gpu is not None and not is_ragged(arrays_of(item)):  # ragged ones are collated on the CPU
        return thread.submit(gpu, item)
    if isinstance(item, Batch):
        return thread.submit(lambda: item)
    # Allocate in the calling thread, whose heap holds the memory of earlier batches.
    buffers: dict[str, Any] = item.samples.buffers(GatheredArray)
    for name, buffer in buffers.items():
        buffer.restore = partial(_restore, item.samples, name)
    return thread.submit(_gather, item, buffers)


def _gather(recipe: BatchRecipe, buffers: dict[str, Any]) -> Batch:
    batch = recipe.gather(buffers)
    for name, buffer in buffers.items():
        buffer.finite = not has_nan(recipe.samples.arrays[name], buffer)
    return batch


def _restore(samples: RawSamples, name: str, buffer: Array) -> None:
    samples.gather({name: buffer})

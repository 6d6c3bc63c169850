"""Apply a model to validation samples, in batches that are no larger than those of training."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

from torch import nn

from learners.components.score_units import scoring_with
from learners.networks import infer, loss_terms
from workflow.data.abilities import ragged
from workflow.data.types import Array
from workflow.scoring.score_units import scoring_of

Arrays = Mapping[str, Array]


def batches_of(arrays: Arrays) -> Iterator[Arrays]:
    """Divide stacked or joined arrays into batches of the size that their scoring allows."""
    size = scoring_of(arrays).batch_size
    count = ragged.count_samples(arrays) if arrays else 0
    if count <= size:
        yield arrays
    elif ragged.is_ragged(arrays):
        samples = ragged.split(arrays)
        yield from (ragged.join(samples[first : first + size]) for first in range(0, count, size))
    else:
        for first in range(0, count, size):
            yield {name: array[first : first + size] for name, array in arrays.items()}


def mean_losses(
    model: Any, network: nn.Module, arrays: Arrays, to_tensors: Callable[[Arrays], Any]
) -> dict[str, float]:
    """Return the loss terms averaged over the samples, and fill in their scoring."""
    scoring = scoring_of(arrays)
    sums: dict[str, float] = {}
    window_sums = []
    trained_sums = defaultdict[str, float](float)
    samples = 0
    for batch in batches_of(arrays):
        tensors = to_tensors(batch)
        count = ragged.count_samples(batch)
        with scoring_with(scoring) as calls:
            terms = infer(partial(loss_terms, model, network, tensors))
        for name, value in terms.items():
            sums[name] = sums.get(name, 0.0) + count * value.item()
        for window_loss, trained in calls:  # one for each unrolled step
            window_sums.append(count * window_loss.item() / len(calls))
            for name, value in trained.items():
                trained_sums[name] += count * value.item() / len(calls)
        samples += count
    if window_sums:
        scoring.window_loss = sum(window_sums) / samples
    if trained_sums:
        scoring.as_trained = {name: value / samples for name, value in trained_sums.items()}
    return {name: value / samples for name, value in sums.items()}

"""Let a model take its validation loss in the units of `workflow.scoring.score_units`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import numpy as np
import torch
from torch import Tensor

from workflow.scoring.score_units import Scoring, Units

Terms = dict[str, Tensor]
Calls = list[tuple[Tensor, Terms]]  # for `Scoring.window_loss` and `Scoring.as_trained`

_active: ContextVar[tuple[Scoring, Calls] | None] = ContextVar("scoring", default=None)


@contextmanager
def scoring_with(scoring: Scoring) -> Iterator[Calls]:
    """Apply `in_score_units` within a block. The list receives each call's other losses."""
    totals: Calls = []
    token = _active.set((scoring, totals))
    try:
        yield totals
    finally:
        _active.reset(token)


def _scoring() -> tuple[Scoring, Calls] | None:
    return None if torch.compiler.is_compiling() else _active.get()  # only training is compiled


def in_score_units(
    terms_in: Callable[[Units], Terms], as_trained: Callable[[], Terms] | None = None
) -> Terms:
    """Return a model's loss terms, given a function that computes them in any units.

    Outside validation the units are the network's own. `as_trained` gives the terms if training
    uses yet other units.
    """
    active = _scoring()
    if active is None:
        return terms_in({})
    scoring, totals = active
    terms = terms_in(scoring.units)
    if not isinstance(terms.get("total"), Tensor):  # the caller reports the mistake
        return terms
    gpus = [terms["total"].device] if terms["total"].is_cuda else []
    with torch.random.fork_rng(gpus):  # a random loss keeps its later draws
        of_window = terms if scoring.window_units is None else terms_in(scoring.window_units)
        trained = {}
        if scoring.as_trained is not None and (as_trained or scoring.units):
            trained = as_trained() if as_trained else terms_in({})
    totals.append((of_window["total"], trained))
    return terms


def can_convert(name: str, tensor: Tensor) -> bool:
    """Return whether a tensor has the channels or columns of the array `name`."""
    active = _scoring()
    if active is None or name not in active[0].units:
        return True
    shape = active[0].units[name].factor.shape
    sizes = zip(shape[::-1], tensor.shape[::-1], strict=False)
    return len(shape) <= tensor.ndim and all(own in (1, found) for own, found in sizes)


def convert(units: Units, name: str, tensor: Tensor) -> Tensor:
    """Convert a normalised tensor (samples, ...) of the array `name`."""
    if name not in units:
        return tensor
    factor, shift, _ = units[name]
    return tensor * as_tensor(factor, tensor) + as_tensor(shift, tensor)


def as_tensor(values: np.ndarray, like: Tensor) -> Tensor:
    """Return a copy with the type and the device of another tensor."""
    return torch.tensor(values, dtype=like.dtype, device=like.device)

"""Mark the part of a loss that only computes with tensors, so that a learner can compile it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any

import torch

Loss = Callable[..., Any]  # gives the terms from the network and further arguments
Runner = Callable[..., Any]  # does so from a `Loss` and the same

_runner: ContextVar[Runner | None] = ContextVar("runner", default=None)


def captured[Terms](loss: Callable[..., Terms]) -> Callable[..., Terms]:
    """Return the loss, or what runs it while a learner with `compile` computes a gradient."""
    runner = None if torch.compiler.is_compiling() else _runner.get()
    return loss if runner is None else partial(runner, loss)


@contextmanager
def capturing_with(runner: Runner | None) -> Iterator[None]:
    """Pass the block's `captured` losses to a runner, or to none."""
    token = _runner.set(runner)
    try:
        yield
    finally:
        _runner.reset(token)

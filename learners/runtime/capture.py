"""Mark the parts of a training step that only compute with tensors, for a learner to compile."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextvars import ContextVar
from functools import partial
from typing import Any

import torch
from torch import Tensor

Runner = Callable[..., Any]  # calls a function with the further arguments

_step = ContextVar("step", default=-1)
_runner: ContextVar[Runner | None] = ContextVar("runner", default=None)


def captured[Result](function: Callable[..., Result]) -> Callable[..., Result]:
    """Return the function, or what runs it while a learner with `compile` takes a step."""
    runner = None if torch.compiler.is_compiling() else _runner.get()
    return function if runner is None else partial(runner, function)


def keep_in_place(tensors: Iterable[Tensor]) -> None:
    """Declare that a captured function changes these tensors. A CUDA graph then works on them."""
    if _runner.get() is not None:
        for tensor in tensors:
            torch._dynamo.mark_static_address(tensor, guard=False)


def current_step() -> int:
    """Return the training step that a learner is taking, or -1."""
    return _step.get()


class taking_step:
    """Within it, `current_step` has this value, and a runner gets the `captured` functions."""

    def __init__(self, step: int, runner: Runner | None = None) -> None:
        self._values = step, runner

    def __enter__(self) -> None:
        step, runner = self._values
        self._tokens = _step.set(step), _runner.set(runner)

    def __exit__(self, *error: object) -> None:
        _step.reset(self._tokens[0])
        _runner.reset(self._tokens[1])

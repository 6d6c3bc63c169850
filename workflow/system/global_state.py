"""Keep a generator's random state, folder and modes apart from the rest of its process."""

from __future__ import annotations

import os
import random
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import numpy as np

Restore = dict[str, Callable[[], object]]
Environment = dict[bytes, bytes]


class GlobalState:
    """The process-wide state that one generator, producer or callback sees.

    This is the working directory, the environment, and the random state and modes of Python, NumPy
    and PyTorch on the CPU.

    A process computes several members of an ensemble, and an inline run also trains there. Without
    this, they would draw each other's numbers and use each other's files, and `torch.no_grad`
    around a `yield` would apply to the learner. PyTorch is covered once something has imported it.
    """

    def __init__(self, seed: int) -> None:
        # Derived seeds keep these streams independent of one that the generator makes from `seed`.
        python, numpy, pytorch = np.random.SeedSequence(seed % 2**64).generate_state(3).tolist()
        self._own: Restore = {
            "random": partial(random.seed, python),
            "numpy": partial(np.random.seed, numpy),
        }
        self._environment: Environment | None = None  # None until the first turn has ended
        self._is_active = False
        if torch := sys.modules.get("torch"):
            self._own["torch"] = partial(torch.default_generator.manual_seed, pytorch)

    @contextmanager
    def active(self) -> Iterator[None]:
        """Use the generator's state within the block, and the previous state after it."""
        if self._is_active:
            yield
            return
        outer = _capture()
        outer_environment = dict(os.environb)
        _apply(self._own)
        if self._environment is not None:
            _change_environment(outer_environment, self._environment)
        try:
            self._is_active = True
            yield
        finally:
            self._is_active = False
            self._own = _capture()
            self._environment = dict(os.environb)
            _apply(outer)
            _change_environment(self._environment, outer_environment)


def _capture() -> Restore:
    state: Restore = {
        "random": partial(random.setstate, random.getstate()),
        "numpy": partial(np.random.set_state, numpy_state()),
        "errors": partial(np.seterr, **np.geterr()),
    }
    with suppress(FileNotFoundError):  # a generator may end in a folder that it has deleted
        state["folder"] = partial(os.chdir, os.getcwd())
    if torch := sys.modules.get("torch"):
        state["torch"] = partial(torch.set_rng_state, torch.get_rng_state())
        state["grad"] = partial(torch.set_grad_enabled, torch.is_grad_enabled())
        state["dtype"] = partial(torch.set_default_dtype, torch.get_default_dtype())
    return state


def numpy_state() -> Any:
    """Return the state of NumPy's global generator, for `np.random.set_state`."""
    state: Any = np.random.get_state(legacy=False)
    if state["bit_generator"] == "MT19937":  # NumPy restores a list 15 times as fast
        state["state"]["key"] = state["state"]["key"].tolist()
    return state


def _change_environment(current: Environment, wanted: Environment) -> None:
    if current != wanted:
        for name in current.keys() - wanted.keys():
            del os.environb[name]
        os.environb.update(wanted)


def _apply(state: Restore) -> None:
    for restore in state.values():
        restore()

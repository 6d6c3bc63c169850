"""An exponential moving average of a network's parameters."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor

from learners.components.complex_values import as_real
from workflow.data.types import Array
from workflow.errors import CheckpointError
from workflow.state.checkpoint import AVERAGE


class WeightAverage:
    """Averages the trainable parameters, in at least float32.

    The decay starts lower, as in TensorFlow's ExponentialMovingAverage, so that a short run
    forgets its initial weights.
    """

    def __init__(self, parameters: Mapping[str, torch.nn.Parameter], decay: float) -> None:
        self._parameters = {AVERAGE + n: p for n, p in parameters.items() if p.requires_grad}
        self._decay = decay
        self.load({})

    def _current(self) -> Iterator[Tensor]:
        for parameter in self._parameters.values():
            values = as_real(parameter.detach())
            yield values.to(torch.promote_types(values.dtype, torch.float32))

    def update(self, updates: int) -> None:
        """Include the parameters after this many updates."""
        decay = min(self._decay, updates / (updates + 9))
        torch._foreach_lerp_([*self._values.values()], [*self._current()], 1 - decay)

    def tensors(self) -> list[Tensor]:
        """Return the averages."""
        return [*self._values.values()]

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Temporarily give the parameters their averages."""
        views = [as_real(parameter.detach()) for parameter in self._parameters.values()]
        before = [view.clone() for view in views]
        try:
            torch._foreach_copy_(views, [*self._values.values()])
            yield
        finally:
            torch._foreach_copy_(views, before)

    def views(self) -> dict[str, Array]:
        """Return the averages by "average/<parameter>". They change with the next update."""
        return {name: values.cpu().numpy() for name, values in self._values.items()}

    def load(self, state: Mapping[str, Array]) -> None:
        """Restore `views`. Averages that the state lacks start from the parameters."""
        self._values = {}
        for name, values in zip(self._parameters, self._current(), strict=True):
            if name in state and state[name].shape != values.shape:
                raise CheckpointError(f"state: '{name}' must have shape {tuple(values.shape)}.")
            saved = torch.tensor(state[name]) if name in state else values
            self._values[name] = torch.empty_like(values).copy_(saved)  # with the same strides

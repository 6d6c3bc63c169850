"""Move a gradient into its send buffer while the backward pass is still running.

The backward pass finishes the last parameters first, so the buffer fills from its end. Copies from
a GPU to pinned host memory use a side stream; on one device they are plain copies.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import accumulate

import torch
from torch import Tensor, nn

from learners.peers.transport import ExchangeFailed
from learners.state.layout import as_real

Backward = Callable[[Tensor | None], tuple[dict[str, float], Tensor]]


class GradientCopier:
    """Fills flat buffers with the gradients of the given parameters."""

    def __init__(self, parameters: Sequence[nn.Parameter], *, overlap: bool = True) -> None:
        self.parameters, self._device = parameters, parameters[0].device
        self._offsets = [0, *accumulate(as_real(p).numel() for p in parameters)]
        self._side = None
        if self._device.type == "cuda":
            self._side = torch.cuda.Stream(self._device)  # type: ignore[no-untyped-call]
        self.overlap = overlap  # until a parameter has received two gradients in one pass

    def fill(
        self, out: Tensor, backward: Backward, ready: Callable[[int, int], None] | None
    ) -> dict[str, float]:
        """Run a backward pass into `out` and return the loss terms.

        Args:
            out: The flat buffer, on the parameters' device or on the host.
            backward: Computes the loss terms and the flat gradient, in a given tensor if any.
            ready: If given, is called with each longer range of `out` that is complete.
        """
        self._seen = [not p.requires_grad for p in self.parameters]
        self._first = len(self.parameters)  # the parameters from here on are in `out`
        with ExitStack() as hooks:
            for i, parameter in enumerate(self.parameters if ready and self.overlap else ()):
                if parameter.requires_grad:
                    hook = partial(self._arrived, out, ready, i)
                    hooks.enter_context(parameter.register_post_accumulate_grad_hook(hook))  # type: ignore[no-untyped-call]
            terms, flat = backward(out if out.device == self._device else None)
        if flat is not out:
            for rest in slice(self._offsets[self._first]), slice(self._offsets[-1], None):
                self._copy(flat[rest], out[rest])
        return terms

    def _arrived(
        self, out: Tensor, ready: Callable[[int, int], None] | None, index: int, _: Tensor
    ) -> None:
        assert ready is not None
        if self._seen[index]:  # as with reentrant checkpointing of shared weights
            self.overlap = False
            raise ExchangeFailed("a gradient was accumulated twice; overlap is now disabled")
        self._seen[index] = True
        while self._first and self._seen[self._first - 1]:
            self._first -= 1
            target = out[self._offsets[self._first] : self._offsets[self._first + 1]]
            if (gradient := self.parameters[self._first].grad) is None:
                target.zero_()
            else:
                self._copy(as_real(gradient.to_dense()).reshape(-1), target)
        ready(self._offsets[self._first], self._offsets[-1])

    def _copy(self, source: Tensor, target: Tensor) -> None:
        if self._side is None or target.is_cuda:
            target.copy_(source)
            return
        self._side.wait_stream(torch.cuda.current_stream(self._device))
        with torch.cuda.stream(self._side):
            target.copy_(source, non_blocking=True)
        self._side.synchronize()

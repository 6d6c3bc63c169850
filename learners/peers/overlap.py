"""Move a gradient into its send buffer while the backward pass is still running.

Copies from a GPU to pinned host memory use a side stream; on one device they are plain copies.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor, nn

from learners.peers.buckets import choose_buckets
from learners.peers.transport import ExchangeFailed
from learners.state.layout import FlatLayout

Backward = Callable[[Tensor | None], tuple[Mapping[str, float], Tensor]]
Ready = Callable[[int, int], None]  # receives the first and the end of a range that is complete


class GradientCopier:
    """Fills flat buffers with the gradients of the given parameters.

    Args:
        parameters: In the order of the flat gradient.
        overlap: Whether to copy gradients as they arrive. It is turned off once a parameter has
            received two gradients in one pass.
        layout: The one with which `backward` packs the gradient. It then leaves alone what was
            copied early, so a transfer may change those values.
    """

    def __init__(
        self,
        parameters: Sequence[nn.Parameter],
        *,
        overlap: bool = True,
        layout: FlatLayout | None = None,
    ) -> None:
        self.parameters = parameters
        self.overlap = overlap
        self._device = parameters[0].device
        self.layout = layout or FlatLayout(parameters)
        self._shared = layout is not None
        self._side = None
        if self._device.type == "cuda":
            self._side = torch.cuda.Stream(self._device)  # type: ignore[no-untyped-call]
        self._hooked: set[int] = set()
        self._on_arrival: Callable[[int], None] | None = None
        self._use([range(i, i + 1) for i in reversed(range(len(parameters)))])

    @property
    def buckets(self) -> tuple[tuple[int, int], ...]:
        """The ranges of the flat gradient that are copied at once, in the expected order."""
        offsets = self.layout.offsets
        return tuple((offsets[bucket.start], offsets[bucket.stop]) for bucket in self._buckets)

    def learn_order(self, backward: Callable[[], object]) -> None:
        """Run a backward pass, and choose the buckets by the order of its gradients."""
        frozen = [i for i, parameter in enumerate(self.parameters) if not parameter.requires_grad]
        arrival: list[int] = []
        try:
            with self._watching(arrival.append):
                backward()
        finally:
            if len(set(arrival)) < len(arrival):
                self.overlap = False
            order = [*dict.fromkeys(frozen + arrival)]
            self._use(choose_buckets(self.layout.sizes, order))

    def follow(self, other: GradientCopier) -> None:
        """Take over what the copier of an earlier instance of the network has learned."""
        self.overlap = other.overlap
        self._use(other._buckets)

    def fill(
        self, out: Tensor, backward: Backward, ready: Ready | None, weight: float = 1.0
    ) -> Mapping[str, float]:
        """Run a backward pass into `out` and return the loss terms.

        Args:
            out: The flat buffer, on the parameters' device or on the host.
            backward: Computes the loss terms and the flat gradient, in a given tensor if any.
            ready: If given, is called whenever a complete range of `out` appears or grows.
            weight: Multiplies the gradient. It needs a `layout`.
        """
        self._weight = weight
        self._seen: set[int] = set()
        self._awaited: list[int] = []  # gradients by bucket
        self._complete: dict[int, int] = {}  # the end of each range of `out`, by its first value
        early = partial(self._arrived, out, ready) if ready and self.overlap else None
        with self._watching(early):
            terms, flat = backward(out if out.device == self._device else None)
        first = 0
        for start, end in [*sorted(self._complete.items()), (len(out), len(out))]:
            if first < start and weight != 1:
                flat[first:start].mul_(weight)
            if flat is not out:
                self._copy(flat[first:start], out[first:start])
            first = end
        return terms

    def _use(self, buckets: list[range]) -> None:
        self._buckets = buckets
        self._bucket_of = {i: number for number, bucket in enumerate(buckets) for i in bucket}

    @contextmanager
    def _watching(self, on_arrival: Callable[[int], None] | None) -> Iterator[None]:
        """Call a function with the index of each arriving gradient. The hooks stay for later."""
        for i, parameter in enumerate(self.parameters if on_arrival else ()):
            if i not in self._hooked and parameter.requires_grad:
                parameter.register_post_accumulate_grad_hook(partial(self._hook, i))  # type: ignore[no-untyped-call]
                self._hooked.add(i)
        self._on_arrival = on_arrival
        try:
            yield
        finally:
            self._on_arrival = None

    def _hook(self, index: int, parameter: Tensor) -> None:
        if self._on_arrival is not None:
            self._on_arrival(index)

    def _arrived(self, out: Tensor, ready: Ready, index: int) -> None:
        if index in self._seen:  # as with reentrant checkpointing of shared weights
            self.overlap = False
            raise ExchangeFailed("a gradient was accumulated twice; overlap is now disabled")
        self._seen.add(index)
        changed = [self._bucket_of[index]]
        if not self._awaited:  # only now, as the forward pass may unfreeze parameters
            trainable = [parameter.requires_grad for parameter in self.parameters]
            self._awaited = [sum(trainable[bucket.start : bucket.stop]) for bucket in self._buckets]
            changed += [number for number, count in enumerate(self._awaited) if not count]
        self._awaited[changed[0]] -= 1
        for number in changed:
            if not self._awaited[number]:
                ready(*self._copy_bucket(self._buckets[number], out))

    def _copy_bucket(self, bucket: range, out: Tensor) -> tuple[int, int]:
        """Copy complete gradients, and return the complete range that now contains them."""
        first = self.layout.offsets[bucket.start]
        end = self.layout.offsets[bucket.stop]
        if out.device == self._device:
            self.layout.write(bucket, out, self._weight)
        else:
            joined = torch.cat(self.layout.pieces(bucket)).float()
            self._copy(joined.mul_(self._weight), out[first:end])
        if self._shared:
            self.layout.mark_packed(bucket)
        end = self._complete.pop(end, end)
        first = next((start for start, stop in self._complete.items() if stop == first), first)
        self._complete[first] = end
        return first, end

    def _copy(self, source: Tensor, target: Tensor) -> None:
        if self._side is None or target.is_cuda:
            target.copy_(source)
            return
        self._side.wait_stream(torch.cuda.current_stream(self._device))
        with torch.cuda.stream(self._side):
            target.copy_(source, non_blocking=True)
        self._side.synchronize()

"""A checksum of a network's weights that is cheap enough for every training step.

It adds up their bits as 64-bit integers, on their own device. Integer sums are exact, so the result
is the same on any hardware. It shows every change of one value, but not every permutation.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator

import torch
from torch import Tensor, nn

from learners.components.complex_values import as_real
from learners.runtime import devices

MODULUS = 2**52 - 1  # so that a checksum travels exactly as a float64
SMALL_BYTES = 2**18  # smaller tensors are joined first, which saves calls
JOINED_BYTES = 2**26  # the same on a GPU, at a time
WORD_BYTES = 8


class WeightChecksum:
    """Covers the parameters and the persistent, dense buffers of a network."""

    def __init__(self, network: nn.Module) -> None:
        self._parameters = [*network.parameters()]
        self._buffers = [  # by their place, since a forward pass may assign new ones
            (module, key)
            for module in network.modules()
            for key in module._buffers
            if key not in module._non_persistent_buffers_set
        ]
        self._views: dict[tuple[int, int], Tensor] = {}  # by address and size

    @torch.no_grad()
    def __call__(self, averages: Iterable[Tensor] = ()) -> Tensor:
        """Return a positive whole number as a float64 scalar, without waiting for a GPU."""
        buffers = (module._buffers[key] for module, key in self._buffers)
        dense = (b for b in buffers if b is not None and b.layout == torch.strided)
        device = self._parameters[0].device
        tensors = [*self._parameters, *dense, *averages]
        large = [tensor for tensor in tensors if tensor.nbytes >= SMALL_BYTES]
        sums = [words.sum() for words in _in_few_kernels(self._words_of(large))]
        sums += map(_sum_of_words, _joined(t for t in tensors if 0 < t.nbytes < SMALL_BYTES))
        if any(one.device != device for one in sums):
            sums = [one.to(device) for one in sums]
        return (torch.stack(sums).sum() % MODULUS + 1).double()

    def _words_of(self, tensors: Iterable[Tensor]) -> Iterator[Tensor]:
        """Yield each tensor as integers, or their sum. Views are reused, to save the host time."""
        known, self._views = self._views, {}
        for tensor in tensors:
            place = tensor.data_ptr(), tensor.nbytes
            first_byte = int(tensor.storage_offset()) * tensor.itemsize
            is_whole = not (first_byte % WORD_BYTES or tensor.nbytes % WORD_BYTES)
            if not (is_whole and tensor.is_contiguous()):
                yield _sum_of_words(as_real(tensor).reshape(-1))[None]
                continue
            if place not in known:
                known[place] = as_real(tensor).view(-1).view(torch.uint8).view(torch.int64)
            self._views[place] = known[place]
            yield known[place]


def _in_few_kernels(vectors: Iterable[Tensor]) -> Iterator[Tensor]:
    """Join those on a GPU, which copies them faster than its host launches a kernel for each."""
    joined: list[Tensor] = []
    room = JOINED_BYTES
    for vector in vectors:
        if devices.is_on_host(vector) or vector.nbytes > JOINED_BYTES:
            yield vector
            continue
        if vector.nbytes > room:
            yield torch.cat(joined)
            joined, room = [], JOINED_BYTES
        joined.append(vector)
        room -= vector.nbytes
    if joined:
        yield torch.cat(joined)


def _joined(tensors: Iterable[Tensor]) -> Iterator[Tensor]:
    """Yield vectors that together have the values of all tensors."""
    small: dict[object, list[Tensor]] = defaultdict(list)
    for tensor in tensors:
        small[tensor.dtype, tensor.device].append(tensor)
    for group in small.values():
        yield as_real(torch._C._nn.flatten_dense_tensors(group)).reshape(-1)


def _sum_of_words(values: Tensor) -> Tensor:
    octets = values.contiguous().view(torch.uint8)
    if octets.storage_offset() % WORD_BYTES:
        octets = octets.clone()
    whole = len(octets) - len(octets) % WORD_BYTES
    total = octets[:whole].view(torch.int64).sum()
    if whole < len(octets):
        last = torch.nn.functional.pad(octets[whole:], (0, whole + WORD_BYTES - len(octets)))
        total += last.view(torch.int64)[0]
    return total

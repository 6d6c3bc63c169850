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

MODULUS = 2**52 - 1  # so that a checksum travels exactly as a float64
SMALL_BYTES = 2**18  # smaller tensors are joined first, which saves calls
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

    @torch.no_grad()
    def __call__(self, averages: Iterable[Tensor] = ()) -> Tensor:
        """Return a positive whole number as a float64 scalar, without waiting for a GPU."""
        buffers = (module._buffers[key] for module, key in self._buffers)
        dense = (b for b in buffers if b is not None and b.layout == torch.strided)
        device = self._parameters[0].device
        tensors = [*self._parameters, *dense, *averages]
        sums = [_sum_of_words(flat).to(device) for flat in _joined(tensors)]
        return (torch.stack(sums).sum() % MODULUS + 1).double()


def _joined(tensors: Iterable[Tensor]) -> Iterator[Tensor]:
    """Yield vectors that together have the values of all tensors."""
    small: dict[object, list[Tensor]] = defaultdict(list)
    for tensor in tensors:
        if tensor.nbytes >= SMALL_BYTES:
            yield as_real(tensor).reshape(-1)
        elif tensor.nbytes:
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

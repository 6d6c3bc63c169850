"""The loss terms of a micro-batch, which stay on the device until somebody needs their values."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property

import torch
from torch import Tensor


def as_vector(numbers: Sequence[Tensor], device: torch.device) -> Tensor:
    """Join tensors of one element as float64, without waiting for a GPU."""
    moved = [one.detach().to(device, torch.float64, non_blocking=one.is_cpu) for one in numbers]
    return torch.cat([one.reshape(1) for one in moved])


class Losses(Mapping[str, float]):
    """Numbers by name. The first access to a value waits for a GPU.

    Attributes:
        vector: The values in the order of the names, from `as_vector`.
    """

    def __init__(self, names: Sequence[str], vector: Tensor) -> None:
        self._names = names
        self.vector = vector

    @cached_property
    def _numbers(self) -> dict[str, float]:
        return dict(zip(self._names, self.vector.tolist(), strict=True))

    def __getitem__(self, name: str) -> float:
        return self._numbers[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)

"""Sets of boxes as bit masks, so that handling one costs the same for few boxes and for many."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from workflow.data.types import Key

SPAN = 1024  # consecutive box indices that share a mask

Span = tuple[str, int, int]  # the stream, the iteration and the box index // SPAN


def locate(key: Key) -> tuple[Span, int]:
    """Return a box's span, and the mask that has only this box."""
    stream, iteration, box = key
    number, bit = divmod(int(box), SPAN)
    return (stream, iteration, number), 1 << bit


class BoxSet:
    """A set of boxes, which yields their keys in ascending order.

    Attributes:
        masks: By span. None of them is 0.
    """

    __slots__ = ("masks",)

    def __init__(self, keys: Iterable[Key] = ()) -> None:
        self.masks: dict[Span, int] = {}
        for key in keys:
            self.add(key)

    @staticmethod
    def of(keys: Iterable[Key]) -> BoxSet:
        """Return the argument if it is a `BoxSet`, and otherwise a new one."""
        return keys if isinstance(keys, BoxSet) else BoxSet(keys)

    @staticmethod
    def of_iteration(stream: str, iteration: int, boxes: Iterable[int]) -> BoxSet:
        """Return the set of one iteration's boxes with these indices."""
        masks: dict[int, int] = {}
        for box in map(int, boxes):
            masks[box // SPAN] = masks.get(box // SPAN, 0) | 1 << box % SPAN
        return _from_masks({(stream, iteration, number): mask for number, mask in masks.items()})

    def add(self, key: Key) -> None:
        """Add one box."""
        span, mask = locate(key)
        self.masks[span] = self.masks.get(span, 0) | mask

    def __ior__(self, other: BoxSet) -> BoxSet:
        masks = self.masks
        for span, mask in other.masks.items():
            masks[span] = masks.get(span, 0) | mask
        return self

    def __sub__(self, other: BoxSet) -> BoxSet:
        left = ((span, mask & ~other.masks.get(span, 0)) for span, mask in self.masks.items())
        return _from_masks({span: mask for span, mask in left if mask})

    def __iter__(self) -> Iterator[Key]:
        for (stream, iteration, number), mask in sorted(self.masks.items()):
            left = mask
            while left:
                lowest = left & -left
                yield Key(stream, iteration, number * SPAN + lowest.bit_length() - 1)
                left ^= lowest

    def indices(self) -> int:
        """Return a number with one bit for the index of each box, of whichever iteration."""
        bits = 0
        for (_, _, number), mask in self.masks.items():
            bits |= mask << number * SPAN
        return bits

    def __len__(self) -> int:
        return sum(map(int.bit_count, self.masks.values()))

    def __bool__(self) -> bool:
        return bool(self.masks)

    def __reduce__(self) -> tuple[Any, ...]:
        return _from_masks, (self.masks,)


def _from_masks(masks: dict[Span, int]) -> BoxSet:
    boxes = BoxSet.__new__(BoxSet)
    boxes.masks = masks
    return boxes

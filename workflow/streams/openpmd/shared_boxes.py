"""Pass the boxes of an iteration between processes, without work for each of them."""

from __future__ import annotations

import pickle
from functools import cached_property, lru_cache
from typing import Any

from workflow.data.types import Box

DECODED = 32  # more than the iterations by which readers can be apart


class SharedBoxes(tuple[Box, ...]):
    """Boxes that a receiver decodes only once, however many readers or iterations have them."""

    @cached_property
    def _encoded(self) -> bytes:
        return pickle.dumps(tuple(self))

    def __reduce__(self) -> tuple[Any, ...]:
        return _decode, (self._encoded,)


@lru_cache(DECODED)
def _decode(encoded: bytes) -> SharedBoxes:
    boxes = SharedBoxes(pickle.loads(encoded))
    boxes._encoded = encoded
    return boxes

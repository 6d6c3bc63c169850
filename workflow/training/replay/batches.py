"""The micro-batches that one call of a replay server returns, for all learners of its node."""

from __future__ import annotations

import pickle
from typing import Any, NamedTuple

import cloudpickle

from workflow.data.arrays.stored import any_stored
from workflow.data.recipes import BatchRecipe, arrays_of
from workflow.data.types import Batch

COPIED_BYTES = 2**12  # a smaller array is not worth a buffer of its own


class _Encoded(NamedTuple):
    """A pickled value. Its large arrays remain outside, so that Ray does not copy them."""

    data: bytes
    buffers: list[Any]


class Batches:
    """Micro-batches by step and shard. A receiver decodes only the shards that it looks up."""

    def __init__(self) -> None:
        self._by_shard: dict[int, dict[int, Any] | _Encoded] = {}
        self._has_references = False

    def add(self, step: int, part: int, batch: Batch | BatchRecipe) -> None:
        """Enter a micro-batch."""
        self._by_shard.setdefault(part, {})
        self._of(part)[step] = batch
        self._has_references |= any_stored(arrays_of(batch))

    def __getitem__(self, key: tuple[int | range, int]) -> Any:
        """Return a shard's micro-batch for a step, or a list of those for a range of steps."""
        steps, part = key
        own = self._of(part)
        return [own[step] for step in steps] if isinstance(steps, range) else own[steps]

    def __getstate__(self) -> dict[str, Any]:
        if self._has_references or len(self._by_shard) < 2:  # Ray must see every reference
            return vars(self)
        return vars(self) | {
            "_by_shard": {part: _encode(self._of(part)) for part in self._by_shard}
        }

    def _of(self, part: int) -> dict[int, Any]:
        own = self._by_shard[part]
        if not isinstance(own, _Encoded):
            return own
        decoded: dict[int, Any] = pickle.loads(own.data, buffers=own.buffers)
        self._by_shard[part] = decoded
        return decoded


def _encode(value: Any) -> _Encoded:
    buffers: list[Any] = []

    def is_copied(buffer: pickle.PickleBuffer) -> bool:
        is_small = buffer.raw().nbytes < COPIED_BYTES
        if not is_small:
            buffers.append(buffer)
        return is_small

    return _Encoded(cloudpickle.dumps(value, protocol=5, buffer_callback=is_copied), buffers)

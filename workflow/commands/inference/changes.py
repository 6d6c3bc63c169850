"""Send only the elements of an array that changed since it was last sent.

Elements are compared by their bits, so NaN and the sign of zero are reconstructed exactly. After
arXiv 2311.04386: state stays in place, and sparse events travel.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from workflow.data.arrays import scratch
from workflow.data.types import Array


class Change(NamedTuple):
    """The changed elements and one bit per element that marks them, or the whole array."""

    values: Array
    mask: Array | None = None

    @property
    def nbytes(self) -> int:
        return self.values.nbytes + (0 if self.mask is None else self.mask.nbytes)


class ChangeCodec:
    """One end of a connection. Every encoded message must be decoded once, in order."""

    def __init__(self) -> None:
        self._last: Mapping[str, Array] = {}

    def encode(self, arrays: Mapping[str, Array]) -> dict[str, Change]:
        """Return the changes to the previous arrays. Do not modify `arrays` afterwards."""
        changes = {name: _change(self._last.get(name), now) for name, now in arrays.items()}
        self._last = arrays
        return changes

    def decode(self, changes: Mapping[str, Change]) -> dict[str, Array]:
        """Return the arrays that were encoded. They must not be modified."""
        arrays = {}
        for name, (values, mask) in changes.items():
            if scratch.on_disk(values):
                arrays[name] = values
                continue
            arrays[name] = array = np.array(values if mask is None else self._last[name], order="C")
            if mask is not None:
                array.reshape(-1)[np.unpackbits(mask, count=array.size).view(bool)] = values
        self._last = arrays
        return arrays


def _change(before: Array | None, now: Array) -> Change:
    if scratch.on_disk(now):
        return Change(now)
    if before is None or (before.shape, before.dtype) != (now.shape, now.dtype):
        return Change(now)
    bits, flat = f"{'u' if now.itemsize <= 8 else 'V'}{now.itemsize}", now.ravel()
    changed = before.ravel().view(bits) != flat.view(bits)
    if np.count_nonzero(changed) * now.itemsize + -(-now.size // 8) >= now.nbytes:
        return Change(now)
    return Change(flat[changed], np.packbits(changed))

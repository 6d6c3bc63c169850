"""Digests for checking that two sets of arrays are bitwise equal."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

DIGEST_BYTES = 16


def digest_of(arrays: Mapping[str, NDArray[Any]], *, label: str = "") -> str:
    """Hash a label and the name, dtype, shape and bytes of each array, in name order.

    Uses BLAKE3 because SHA-256 is ten times slower on CPUs without SHA instructions.
    """
    hashed = blake3(label.encode())
    for name in sorted(arrays):
        array = np.ascontiguousarray(arrays[name]).reshape(np.shape(arrays[name]))
        hashed.update(f"\0{name}\0{array.dtype.str}\0{array.shape}\0".encode())
        hashed.update(array.reshape(-1).view(np.uint8).data)
    return hashed.hexdigest(DIGEST_BYTES)


def digest_of_weights(state: Mapping[str, NDArray[Any]]) -> str:
    """Return the digest of the "weights/..." arrays in a learner's state."""
    return digest_of({name: a for name, a in state.items() if name.startswith("weights/")})

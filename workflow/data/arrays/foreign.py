"""Bring the arrays of PyTorch, CuPy and JAX to the host, from whichever device they are on."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray


def on_host(value: Any) -> NDArray[Any]:
    """Return values as a NumPy array, which may share their memory. bfloat16 becomes float32."""
    if isinstance(value, np.ndarray) or not hasattr(value, "__dlpack__"):
        return np.asarray(value)
    is_bfloat = "bfloat16" in str(getattr(value, "dtype", ""))
    torch = sys.modules.get("torch")
    if torch and isinstance(value, torch.Tensor):  # DLPack refuses one that has a gradient
        return np.asarray((value.float() if is_bfloat else value).numpy(force=True))
    if is_bfloat:
        value = value.astype("float32")
    with suppress(BufferError):  # it is no single buffer, as if JAX has divided it among devices
        return np.from_dlpack(value, device="cpu")
    return np.asarray(value)

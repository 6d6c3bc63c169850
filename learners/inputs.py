"""Arrays of samples as a model's tensors, checked against what it needs."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import torch
from torch import Tensor

from workflow.errors import DataError
from workflow.types import Array


def to_tensors(
    arrays: Mapping[str, Array],
    needs: Mapping[str, tuple[int | None, ...]],
    *,
    where: str,
    device: torch.device,
) -> dict[str, Tensor]:
    """The arrays that are needed as float32 tensors on the device; DataError if one is unfit."""
    tensors = {}
    counts = set()
    for name, shape in needs.items():
        if name not in arrays:
            raise DataError(
                f"{where}: wanted the array '{name}' {shape}, got {sorted(arrays)}. "
                "Add a transform that makes it."
            )
        array = arrays[name]
        row = array.shape[1:]
        fits = len(row) == len(shape) and all(w in (None, g) for w, g in zip(shape, row))  # noqa: B905
        if not fits or array.shape[0] == 0 or not np.issubdtype(array.dtype, np.floating):
            raise DataError(
                f"{where}: '{name}': wanted one or more rows of floats, each of "
                f"shape {shape} (None: any), got {array.dtype} {array.shape}. "
                "Check the transform that makes it."
            )
        counts.add(array.shape[0])
        tensors[name] = torch.from_numpy(np.array(array, dtype=np.float32)).to(device)
    if len(counts) > 1:
        raise DataError(f"{where}: arrays differ in rows: {sorted(counts)}.")
    return tensors

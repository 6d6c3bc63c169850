"""Read the tensors in a file of `torch.save`, without running code from it."""

from __future__ import annotations

import pickle
import zipfile
from collections.abc import Iterator, Mapping
from pathlib import Path

import torch

from workflow.errors import DataError
from workflow.types import Array


def read_tensors(path: Path) -> dict[str, Array]:
    """Return the tensors and numbers by their keys, joined with "/". A lone tensor is named "".

    Raises:
        DataError: The file has other objects, such as a module or a NumPy array.
    """
    try:
        content = torch.load(path, "cpu", weights_only=True, mmap=zipfile.is_zipfile(path))
    except pickle.UnpicklingError as e:
        raise DataError(
            "it is damaged, or has objects other than tensors, whose loading could run code"
        ) from e
    return dict(_flattened(content, ()))


def _flattened(value: object, keys: tuple[str, ...]) -> Iterator[tuple[str, Array]]:
    if isinstance(value, int | float):
        value = torch.tensor(value, dtype=torch.float64)
    if isinstance(value, torch.Tensor) and value.layout == torch.strided:
        tensor = value.float() if value.dtype == torch.bfloat16 else value
        yield "/".join(keys), tensor.numpy(force=True)
    elif isinstance(value, Mapping | list | tuple):
        for key, inner in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _flattened(inner, (*keys, str(key)))

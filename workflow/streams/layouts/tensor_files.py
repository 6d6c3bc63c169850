"""Read the tensors in a file of `torch.save`, without running code from it."""

from __future__ import annotations

import pickle
import zipfile
from collections.abc import Iterator, Mapping
from pathlib import Path

import torch

from workflow.data.types import Array
from workflow.errors import DataError

MAX_DEPTH = 64
MAX_ENTRIES = 10**6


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
    _check_nesting(content, min(MAX_ENTRIES, 10 * path.stat().st_size))
    return dict(_flattened(content, ()))


def _check_nesting(content: object, most: int) -> None:
    """Lists that share their items can unfold to far more entries than the file has bytes."""
    level = [content]
    for _ in range(MAX_DEPTH):
        inner = [one for one in level if isinstance(one, Mapping | list | tuple)]
        if not inner:
            return
        most -= sum(map(len, inner))
        if most < 0:
            break
        level = [
            item for one in inner for item in (one.values() if isinstance(one, Mapping) else one)
        ]
    raise DataError("its lists or dicts are too long, nested too deeply, or shared too often")


def _flattened(value: object, keys: tuple[str, ...]) -> Iterator[tuple[str, Array]]:
    if isinstance(value, int | float):
        value = torch.tensor(value, dtype=torch.float64)
    if isinstance(value, torch.Tensor) and value.layout == torch.strided:
        tensor = value.float() if value.dtype == torch.bfloat16 else value
        yield "/".join(keys), tensor.numpy(force=True)
    elif isinstance(value, Mapping | list | tuple):
        for key, inner in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _flattened(inner, (*keys, str(key)))

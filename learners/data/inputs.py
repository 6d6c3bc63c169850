"""Validate sample arrays and convert them to a model's input tensors."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_map

from learners.data.batches import GatheredArray
from learners.data.prefetch import DeviceCopy
from workflow.data.abilities.model_abilities import ModelAttributes
from workflow.data.types import Array
from workflow.data.windows.steps import INPUT, TARGET
from workflow.errors import DataError

VALID = ":valid"  # ends the name of a Boolean tensor that marks the valid cells of another

Shape = tuple[int | None, ...] | None  # of one sample; None matches any size, or any shape


def field_names(model: object) -> set[str]:
    """Return the names of a model's arrays in which NaN marks invalid cells."""
    attributes = ModelAttributes(model)
    return {INPUT, TARGET, *(attributes.inputs or ()), attributes.target}


def to_tensors(
    arrays: Mapping[str, Array],
    needs: Mapping[str, Shape],
    *,
    where: str,
    device: torch.device,
    masked: Collection[str] = (),
    copies: dict[str, DeviceCopy] | None = None,
) -> dict[str, Tensor]:
    """Convert the required arrays to float32 tensors on `device`.

    Args:
        arrays: Arrays of shape (samples, ...).
        needs: The required names, and the shape of each in one sample.
        where: Prefix for error messages.
        device: Target device.
        masked: Arrays whose NaN become 0. If one has any, "<name>:valid" is added.
        copies: Of arrays that were sent to `device` ahead. Those that are used are removed.

    Raises:
        DataError: An array is missing, empty, not floating-point or has the wrong shape.
    """
    tensors = {}
    counts = set()
    for name, shape in needs.items():
        _check_array(arrays, name, shape, where)
        counts.add(len(arrays[name]))
        if copies and name in copies:
            tensors[name], valid = _from_copy(copies.pop(name), masked=name in masked)
        else:
            tensors[name], valid = _from_array(arrays[name], device, masked=name in masked)
        if valid is not None:
            tensors[name + VALID] = valid
    if len(counts) > 1:
        raise DataError(f"{where}: arrays have different numbers of samples: {sorted(counts)}.")
    return tensors


def _check_array(arrays: Mapping[str, Array], name: str, shape: Shape, where: str) -> None:
    if name not in arrays:
        raise DataError(
            f"{where}: array '{name}' {shape or '(any shape)'} is missing; found "
            f"{sorted(arrays)}. Add a transform that produces it."
        )
    array = arrays[name]
    has_samples = array.ndim > 0 and len(array) > 0
    is_float = np.issubdtype(array.dtype, np.floating)
    if not (has_samples and is_float and fits(array.shape[1:], shape)):
        raise DataError(
            f"{where}: '{name}' must have one or more samples of floats, each of shape {shape} "
            f"(None: any), got {array.dtype} {array.shape}. Check the transform that produces it."
        )


def fits(shape: tuple[int, ...], wanted: Shape) -> bool:
    """Return whether a sample has the declared shape."""
    if wanted is None:
        return True
    axes = zip(wanted, shape, strict=True)
    return len(shape) == len(wanted) and all(size in (None, found) for size, found in axes)


def _from_copy(copy: DeviceCopy, *, masked: bool) -> tuple[Tensor, Tensor | None]:
    """Return a tensor and, if it is `masked` and had NaN, which of its cells are valid."""
    tensor = copy.use()
    if not (masked and copy.has_nan):
        return tensor, None
    invalid = tensor.isnan()
    tensor.masked_fill_(invalid, 0)
    return tensor, ~invalid


def _from_array(
    array: Array, device: torch.device, *, masked: bool
) -> tuple[Tensor, Tensor | None]:
    """Like `_from_copy`, for an array in this process."""
    values, finite = _writable(array)
    valid = None
    if masked and not finite and np.isnan(values.min(initial=0)):
        invalid = np.isnan(values)
        values[invalid] = 0
        valid = torch.from_numpy(~invalid).to(device, non_blocking=True)
    return torch.from_numpy(values).to(device, non_blocking=True), valid


def without_cloud(tensors: Mapping[str, Tensor], cloud: str) -> dict[str, Tensor]:
    """Return the tensors with zeros for the clouds, so that a model's draws cannot copy them."""
    return {**tensors, cloud: torch.zeros_like(tensors[cloud])}


def collated(
    model: Any, samples: Sequence[Mapping[str, Array]], *, where: str, device: torch.device
) -> Any:
    """Return `model.collate` of the samples as CPU tensors, moved to `device`.

    Raises:
        DataError: The result is neither a mapping nor has a method `to`.
    """
    needs = model.needs()
    tensors = [{n: torch.tensor(a) for n, a in sample.items() if n in needs} for sample in samples]
    batch = model.collate(tensors)
    if _moves(batch) and not isinstance(batch, Tensor):
        return batch.to(device)
    if not isinstance(batch, Mapping):
        raise DataError(
            f"{where}: collate must return a dict of tensors, or an object like a torch_geometric "
            f"Batch, got {type(batch).__name__}."
        )
    return tree_map(
        lambda value: value.to(device) if _moves(value) else value, dict(batch), is_leaf=_moves
    )


def _moves(value: object) -> bool:
    return hasattr(value, "to")


def _writable(array: Array) -> tuple[Array, bool]:
    """Return float32 values that a model may change in place, and whether all are known finite."""
    owner: Any = array
    while isinstance(getattr(owner, "base", None), np.ndarray):
        owner = owner.base
    whole = array.dtype == np.float32 and array.flags.c_contiguous
    if isinstance(owner, GatheredArray) and whole and owner.shape == array.shape:
        return owner.lend(), owner.finite
    return np.array(array, dtype=np.float32, order="C"), False

"""Let a model take the arrays of CuPy or JAX, and return their kind, through DLPack."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterator, Mapping
from functools import wraps
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.dlpack import DLDeviceType, from_dlpack

from workflow.data.arrays.foreign import on_host


def for_any_library[**P, R](method: Callable[P, R]) -> Callable[P, R]:
    """Pass such arguments on as NumPy arrays, or from a GPU as tensors. Convert the result back."""

    @wraps(method)
    def call(*args: P.args, **kwargs: P.kwargs) -> Any:
        first = next(_foreign_in([args, kwargs]), None)
        if first is None:
            return method(*args, **kwargs)
        on_cpu = first.__dlpack_device__()[0] == DLDeviceType.kDLCPU
        device = None if on_cpu else from_dlpack(first).device
        convert = on_host if on_cpu else from_dlpack
        args, kwargs = _mapped([args, kwargs], convert, _is_foreign)
        with torch.no_grad():
            result = method(*args, **kwargs)
        library = _library_of(first)

        def restored(array: Any) -> Any:
            return library.from_dlpack(torch.as_tensor(array, device=device).contiguous())

        return _mapped(result, restored, lambda one: isinstance(one, np.ndarray | Tensor))

    return call


def _is_foreign(value: object) -> bool:
    return not isinstance(value, np.ndarray | Tensor) and hasattr(type(value), "__dlpack__")


def _foreign_in(value: Any) -> Iterator[Any]:
    if isinstance(value, Mapping | list | tuple):
        for inner in value.values() if isinstance(value, Mapping) else value:
            yield from _foreign_in(inner)
    elif _is_foreign(value):
        yield value


def _mapped(value: Any, convert: Callable[[Any], Any], applies: Callable[[Any], bool]) -> Any:
    if isinstance(value, Mapping):
        return {key: _mapped(inner, convert, applies) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        converted = [_mapped(inner, convert, applies) for inner in value]
        return tuple(converted) if isinstance(value, tuple) else converted
    return convert(value) if applies(value) else value


def _library_of(array: Any) -> Any:
    """Return its namespace by the array API standard, or else the package of its class."""
    if hasattr(array, "__array_namespace__"):
        return array.__array_namespace__()
    return importlib.import_module(type(array).__module__.partition(".")[0])

"""Find the state dict in a file of safetensors or `torch.save`, without running code from it."""

from __future__ import annotations

import re
import zipfile
from collections import OrderedDict
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor

from learners.runtime.compiled import plain_names

USUAL_KEYS = ("state_dict", "model_state_dict", "model")
EXTRA = "_extra_state"  # ends the name of what a module's `get_extra_state` returns
LIGHTNING = "pytorch-lightning_version"
REMEDY = "Save only the weights: torch.save(network.state_dict(), FILE), or with safetensors."


@dataclass(frozen=True, kw_only=True)
class SavedState:
    """A state dict.

    Attributes:
        entries: Tensors, and any extra state of modules, by name.
        has_other_modules: Whether it is that of a LightningModule, which may hold a loss or
            metrics beside the network.
    """

    entries: Mapping[str, Any]
    has_other_modules: bool = False


class _Ignored:
    """Stands in for an object with any state, such as a NumPy array or a `functools.partial`."""

    def __init__(self, *arguments: object) -> None:
        pass

    def __setstate__(self, state: object) -> None:
        pass


class _IgnoredObject:
    """Stands in for any other class or function. A plain mapping takes attributes and items."""

    def __new__(cls, *arguments: object) -> Any:
        return OrderedDict()


class _IgnoredList:
    """Stands in for a sequence, to which its items are appended."""

    def __new__(cls, *arguments: object) -> Any:
        return []


def read_state(path: Path) -> SavedState:
    """Return a file's state dict. Objects that loading would have to import or call are skipped.

    Raises:
        ValueError: It has no state dict, or several.
    """
    with path.open("rb") as file:
        is_safetensors = file.read(9)[8:] == b"{"  # a length, then JSON
    try:
        if is_safetensors:
            return SavedState(entries=plain_names(load_file(path)))
        skipped = []
        if zipfile.is_zipfile(path):
            skipped = torch.serialization.get_unsafe_globals_in_checkpoint(path)
        saved = _load(path, skipped)
    except Exception as e:  # the loaders raise many types
        raise ValueError(f"it is damaged, or loading its objects could run code. {REMEDY}") from e
    entries = {
        name: value
        for name, value in _state_dict_in(saved).items()
        if isinstance(value, Tensor) or (name.endswith(EXTRA) and not skipped)
    }
    return SavedState(entries=plain_names(entries), has_other_modules=LIGHTNING in saved)


def _load(path: Path, skipped: list[str]) -> Any:
    """Load a file of `torch.save`. Only their names suggest which skipped classes are mappings."""

    def load(default: type) -> Any:
        stand_ins: list[Any] = [(_stand_in(name, default), name) for name in skipped]
        with torch.serialization.safe_globals(stand_ins):
            return torch.load(path, map_location="cpu", weights_only=True)

    with suppress(Exception):
        return load(_IgnoredObject)
    return load(_Ignored)


def _stand_in(name: str, default: type) -> type:
    """Return a class of its own for each name, as torch keeps only one name per object."""
    kinds = {"^(numpy|functools)": _Ignored, "dict$": _IgnoredObject, "deque$": _IgnoredList}
    fitting = (kind for pattern, kind in kinds.items() if re.search(pattern, name.lower()))
    return type("Skipped", (next(fitting, default),), {})


def _state_dict_in(saved: Any) -> Mapping[str, Any]:
    """Return the state dict that a training checkpoint holds, or else the content itself."""
    nested: dict[str, Mapping[str, Any]] = {
        key: value
        for key, value in (saved.items() if isinstance(saved, Mapping) else ())
        if _has_tensors(value) and not str(key).endswith((EXTRA, "_metadata"))
    }
    keys = [key for key in USUAL_KEYS if key in nested][:1] or [*nested]
    if len(keys) > 1:
        raise ValueError(f"it has several state dicts: {', '.join(map(str, keys))}. {REMEDY}")
    if not (keys or _has_tensors(saved)):
        raise ValueError(f"it has no state dict, but perhaps a whole module. {REMEDY}")
    return nested[keys[0]] if keys else dict(saved)


def _has_tensors(value: object) -> bool:
    if not isinstance(value, Mapping) or not all(isinstance(name, str) for name in value):
        return False
    return any(isinstance(item, Tensor) for item in value.values())

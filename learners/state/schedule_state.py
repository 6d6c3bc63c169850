"""Save how far a learning-rate schedule has got, so that nobody has to repeat its steps.

That position lies outside the optimizer's `state`: in a scheduler, in a wrapper's attributes, and
in the rates of the parameter groups. It is saved with a digest of the initial values. If those
differ on resume, the user has changed a setting, and the new schedule is repeated instead.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from types import FunctionType, MethodType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler

from learners.state.group_state import SCHEDULED, Entries, GroupState
from workflow.data.arrays.digests import digest_of
from workflow.data.types import Array
from workflow.errors import CheckpointError

MAX_VALUES = 2**10  # in a tensor that is saved as an attribute
# Attributes that other parts of the state or the plan cover, or that serve PyTorch's warnings.
IGNORED = frozenset({"state", "param_groups", "_opt_called", "_held_after"})
DESCRIBED = "?"  # begins an entry that cannot be decoded, and so must not change
PURE = "lr_lambdas"  # a scheduler's functions of the step


class Untraceable(Exception):
    """An optimizer may keep state where it cannot be saved, as in a closure."""


class ScheduleState:
    """The attributes of an optimizer and of the schedulers that it drives.

    Args:
        optimizer: A new optimizer.
        codec: Encodes and assigns their values.
    """

    def __init__(self, optimizer: Any, codec: GroupState) -> None:
        self._optimizer = optimizer
        self._codec = codec
        self._initial = self._current()

    def is_new(self) -> bool:
        """Return whether all is known to be as in the new optimizer."""
        return self._initial is not None and self._current() == self._initial

    def save(self) -> Array | None:
        """Return JSON bytes, or None if nothing has changed or not all can be saved."""
        current = self._current()
        if current is None or self._initial is None or current[:-1] == self._initial[:-1]:
            return None
        encoded, described = zip(*map(_split, current), strict=True)
        if [*described] != [_split(entries)[1] for entries in self._initial]:
            return None
        record = {"initial": self._fingerprint(), "places": encoded}
        return np.frombuffer(json.dumps(record).encode(), np.uint8)

    def load(self, saved: Array) -> bool:
        """Give the new optimizer what `save` returned. Return False if its settings differ."""
        try:
            record = json.loads(np.asarray(saved).tobytes())
            if self._initial is None or record["initial"] != self._fingerprint():
                return False
            *attributes, rates = record["places"]
            for holder, entries in zip(self._holders(), attributes, strict=True):
                vars(holder).update(self._codec.decoded(entries))
            for key, value in self._codec.decoded(rates).items():
                number, _, name = key.partition("/")
                self._optimizer.param_groups[int(number)][name] = value
        except (ValueError, LookupError, TypeError, AttributeError) as e:
            raise CheckpointError(
                f"state: the optimizer's schedule cannot be restored: {e!r}. Use an earlier "
                "checkpoint, and the config that it was written with."
            ) from e
        return True

    def _fingerprint(self) -> str:
        return digest_of({}, label=json.dumps(self._initial, sort_keys=True))

    def _holders(self) -> list[Any]:
        return [*_holders(self._optimizer, set(), is_root=True)]

    def _current(self) -> list[Entries] | None:
        """Return the entries of each holder, followed by the groups' scheduled ones."""
        groups = enumerate(getattr(self._optimizer, "param_groups", ()))
        rates = {f"{i}/{key}": group[key] for i, group in groups for key in SCHEDULED & {*group}}
        with suppress(Untraceable):
            return [*map(self._entries, [*map(_attributes, self._holders()), rates])]
        return None

    def _entries(self, place: dict[str, Any]) -> Entries:
        """Encode the plain values. Those of other types, such as a Counter, are only described."""
        plain = {key: value for key, value in place.items() if _is_plain(value)}
        encoded = self._codec.entries(plain)
        return {key: text or f"{DESCRIBED}{plain[key]!r}" for key, text in encoded.items()}


def _attributes(holder: Any) -> dict[str, Any]:
    return {key: value for key, value in vars(holder).items() if key not in IGNORED}


def _split(entries: Entries) -> tuple[Entries, Entries]:
    """Return the encoded entries, and those that are only described."""
    described = {key: text for key, text in entries.items() if str(text).startswith(DESCRIBED)}
    return {key: text for key, text in entries.items() if key not in described}, described


def _holders(value: Any, seen: set[int], *, is_root: bool = False) -> Iterator[Any]:
    """Yield the objects within a value whose attributes may change with each step."""
    if id(value) in seen or _is_plain(value) or isinstance(value, type | nn.Module):
        return
    seen.add(id(value))
    if isinstance(value, torch.optim.Optimizer | LRScheduler) or is_root:
        if not hasattr(value, "__dict__"):
            raise Untraceable
        yield value
        inside = [inner for key, inner in _attributes(value).items() if key != PURE]
    elif isinstance(value, dict | list | tuple):
        inside = _only_objects(value.values() if isinstance(value, dict) else value)
    elif isinstance(value, MethodType):
        inside = [value.__self__]
    elif isinstance(value, partial):
        inside = [value.func, *value.args, *value.keywords.values()]
    elif isinstance(value, FunctionType):
        inside = _closure(value)
    else:
        raise Untraceable
    for inner in inside:
        yield from _holders(inner, seen)


def _closure(function: FunctionType) -> list[Any]:
    if hasattr(function, "_wrapped_by_lr_sched"):  # PyTorch's record of the call
        return []
    cells = _only_objects(cell.cell_contents for cell in function.__closure__ or ())
    return [*cells, *(function.__defaults__ or ())]


def _only_objects(values: Iterable[Any]) -> list[Any]:
    """Return values that are no attributes. A plain one among them could be a counter."""
    listed = [*values]
    if any(map(_is_plain, listed)):
        raise Untraceable
    return listed


def _is_plain(value: Any) -> bool:
    """Return whether a value is small data."""
    if isinstance(value, Tensor | np.ndarray):
        return isinstance(value, nn.Parameter) or int(np.prod(value.shape)) <= MAX_VALUES
    if isinstance(value, dict):
        return all(map(_is_plain, value.values()))
    if isinstance(value, list | tuple | set):
        return all(map(_is_plain, value))
    return value is None or isinstance(value, bool | int | float | str | np.generic)

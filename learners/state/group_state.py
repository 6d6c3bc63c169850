"""Save what an optimizer keeps outside its per-parameter state, such as Prodigy's step size.

Parameter groups mix settings and state. An entry counts as state once it differs from that of a
new optimizer, and is saved with its initial value. If that value differs on resume, the user has
changed the setting, and the saved entry is ignored.
"""

from __future__ import annotations

import base64
import json
import logging
from collections import deque
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from learners.torch_optim import has_scheduler
from workflow.data.types import Array
from workflow.errors import CheckpointError

log = logging.getLogger(__name__)

SCHEDULED = frozenset({"lr", "momentum", "betas"})  # torch's schedulers set these
CONTAINERS: dict[str, Any] = {"list": list, "tuple": tuple, "set": set}

Entries = dict[str, str | None]  # JSON by key; None for a value that cannot be saved


class GroupState:
    """The entries of an optimizer's `param_groups`, and those of its `state` with string keys.

    Args:
        optimizer: A new optimizer of the initial weights.
        parameters: Its parameters by name.

    Attributes:
        adapts_lr: The optimizer changes `lr` itself, so repeating a schedule does not restore it.
    """

    def __init__(self, optimizer: Any, parameters: Mapping[str, nn.Parameter]) -> None:
        self._parameters = parameters
        self._names = {id(p): name for name, p in parameters.items()}
        self._initial = [self.entries(place) for place in _places(optimizer)]
        self._warned: set[str] = set()
        self.adapts_lr = False

    def save(self, optimizer: Any, step: int) -> Array | None:
        """Return the changed entries after a training step as JSON bytes, or None if none are."""
        skipped = SCHEDULED - {"lr"} if self.adapts_lr else SCHEDULED
        skipped = skipped if _is_scheduled(optimizer) else frozenset()
        changed: list[dict[str, Any]] = []
        for place, initial in zip(_places(optimizer), self._initial, strict=False):
            now = self.entries(place)
            keys = [k for k in initial | now if now.get(k, "") != initial.get(k, "")]
            for key in [key for key in keys if now.get(key, "") is None]:
                keys.remove(key)
                self.warn(key, place[key])
            changed.append({k: [initial.get(k), now.get(k)] for k in keys if k not in skipped})
        if not any(changed):
            return None
        return np.frombuffer(json.dumps({"step": step, "places": changed}).encode(), np.uint8)

    def reset(self, optimizer: Any) -> None:
        """Give a rebuilt optimizer the initial entries, which may derive from the weights."""
        for place, initial in zip(_places(optimizer), self._initial, strict=False):
            self._assign(place, initial)

    def load(self, optimizer: Any, saved: Array) -> int:
        """Restore the entries that `save` returned, and return their training step."""
        record = self.parse(saved)
        if hasattr(optimizer, "at"):  # first, or the schedule would change the restored rate
            optimizer.at(record["step"])
        scheduled = SCHEDULED if _is_scheduled(optimizer) else frozenset()
        places = zip(_places(optimizer), self._initial, record["places"], strict=False)
        for place, initial, changed in places:
            now = self.entries(place)
            wanted = initial | {key: now[key] for key in scheduled & now.keys()}
            for key, (before, value) in changed.items():
                wanted.pop(key, None)
                if (text := value if before == initial.get(key) else now.get(key)) is not None:
                    wanted[key] = text
            self._assign(place, wanted)
        self.adapts_lr = any("lr" in changed for changed in record["places"])
        return int(record["step"])

    def parse(self, saved: Array) -> dict[str, Any]:
        """Return a saved record; raise CheckpointError if it cannot be decoded."""
        try:
            record = json.loads(np.asarray(saved).tobytes())
            for changed in record["places"]:
                for _, value in changed.values():
                    self._decode(json.loads(value or "null"))
            return {"step": int(record["step"]), "places": record["places"]}
        except (ValueError, LookupError, TypeError, AttributeError, RuntimeError) as e:
            raise CheckpointError(
                f"state: the optimizer's param_groups cannot be restored: {e!r}. Use an earlier "
                "checkpoint, and the config that it was written with."
            ) from e

    def _assign(self, place: dict[Any, Any], wanted: Entries) -> None:
        now = self.entries(place)
        for key in [key for key in now if key not in wanted and now[key] is not None]:
            del place[key]
        for key, text in wanted.items():
            if text is not None and text != now.get(key):
                place[key] = self._decode(json.loads(text))

    def decoded(self, entries: Entries) -> dict[str, Any]:
        """Return the values of some `entries`."""
        return {key: self._decode(json.loads(text)) for key, text in entries.items() if text}

    def entries(self, place: Mapping[Any, Any]) -> Entries:
        """Encode the values of a mapping that have string keys."""
        entries: Entries = {}
        for key, value in place.items():
            if isinstance(key, str) and key != "params":
                try:
                    entries[key] = json.dumps(self._encode(value))
                except TypeError:
                    entries[key] = None
        return entries

    def warn(self, key: str, value: Any) -> None:
        """Say once that an entry cannot be saved."""
        if key not in self._warned:
            self._warned.add(key)
            log.warning(
                "learners.optimizer: '%s' in its state or param_groups (%s) cannot be "
                "checkpointed, and is lost on resume. Use tensors, numbers, strings, and lists or "
                "dicts of them.",
                key,
                type(value).__name__,
            )

    def _encode(self, value: Any) -> Any:
        """Return a JSON scalar or [kind, *contents]; raise TypeError for an unknown type."""
        if id(value) in self._names:
            return ["parameter", self._names[id(value)]]
        if isinstance(value, Tensor) and value.layout == torch.strided:
            flat = value.detach().cpu().contiguous().reshape(-1).clone().view(torch.uint8)
            dtype = str(value.dtype).removeprefix("torch.")
            return ["tensor", dtype, [*value.shape], _text(flat.numpy()), value.is_cpu]
        if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufc":
            return ["numpy", value.dtype.str, [*value.shape], _text(value), np.isscalar(value)]
        if value is None or type(value) in (bool, int, float, str):
            return value
        if type(value) is dict:
            return ["dict", *([self._encode(k), self._encode(v)] for k, v in value.items())]
        if type(value) is deque:
            return ["deque", value.maxlen, *map(self._encode, value)]
        if type(value) in CONTAINERS.values():
            return [type(value).__name__, *map(self._encode, value)]
        raise TypeError(type(value).__name__)

    def _decode(self, value: Any) -> Any:
        match value:
            case ["parameter", name]:
                return self._parameters[name]
            case ["tensor", dtype, shape, text, on_cpu]:
                tensor = torch.empty(shape, dtype=getattr(torch, dtype))
                data = np.frombuffer(base64.b64decode(text), np.uint8)
                tensor.view(-1).view(torch.uint8).numpy()[:] = data
                return tensor if on_cpu else tensor.to(next(iter(self._parameters.values())).device)
            case ["numpy", dtype, shape, text, scalar]:
                array = np.frombuffer(base64.b64decode(text), dtype).reshape(shape).copy()
                return array[()] if scalar else array
            case ["dict", *pairs]:
                return {self._decode(k): self._decode(v) for k, v in pairs}
            case ["deque", length, *items]:
                return deque(map(self._decode, items), length)
            case [kind, *items]:
                return CONTAINERS[kind](map(self._decode, items))
        return value


def _is_scheduled(optimizer: Any) -> bool:
    return hasattr(optimizer, "at") or has_scheduler(optimizer)


def _places(optimizer: Any) -> list[dict[Any, Any]]:
    return [optimizer.state, *getattr(optimizer, "param_groups", ())]


def _text(array: Array | np.generic) -> str:
    return base64.b64encode(array.tobytes()).decode()

"""Load saved weights whose names have another prefix, or that fit only a part of a network."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from learners.components.change_scale import BUFFER
from learners.components.complex_values import as_real
from learners.components.field_memory import CHANNELS
from learners.replica.state_files import SavedState
from learners.runtime.compiled import plain_names
from learners.state.snapshots import WEIGHTS, load_weights, weight_tensors
from learners.supervision.applied_loss import LOSS, NetworkWithLoss
from learners.supervision.free_rollouts import BUFFER as RANGE
from learners.supervision.free_rollouts import SETTLED
from workflow.data.types import Array

log = logging.getLogger(__name__)

LISTED = 12  # names of one kind in a message
Shapes = Mapping[str, tuple[int, ...] | None]  # None is unknown, and fits any


@dataclass
class Leftovers:
    """The names that were not loaded.

    Attributes:
        missing: Of the network, but not in the source.
        reshaped: In both, with both shapes.
        unused: Of the source, but not in the network.
    """

    missing: list[str] = field(default_factory=list)
    reshaped: list[str] = field(default_factory=list)
    unused: list[str] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self.missing or self.reshaped or self.unused)

    def __str__(self) -> str:
        kinds = {
            "Missing from the source": self.missing,
            "Of another shape": self.reshaped,
            "Not in the network": self.unused,
        }
        return " ".join(f"{kind}: {_listed(names)}." for kind, names in kinds.items() if names)


def _listed(names: list[str]) -> str:
    more = f" and {len(names) - LISTED} more" if len(names) > LISTED else ""
    return ", ".join(names[:LISTED]) + more


def load_state_dict(network: nn.Module, saved: SavedState) -> Leftovers:
    """Load what fits of a state dict that the user's own training wrote."""
    inner = network.network if isinstance(network, NetworkWithLoss) else network
    added = {name: b for name, b in inner.named_buffers() if name in (BUFFER, CHANNELS, RANGE)}
    for name in added:  # Billow's buffers, which that training did not have
        delattr(inner, name)
    own = {name: _shape(value) for name, value in inner.state_dict().items()}
    given = {name: value for name, value in saved.entries.items() if name not in added}
    names, left = _renamed(own, {name: _shape(value) for name, value in given.items()})
    if saved.has_other_modules and left.unused:
        log.warning("init_from: skipped what is outside the network: %s.", _listed(left.unused))
        left.unused = []
    fitting = {name: given[source] for name, source in names.items() if source}
    by_name = [name for name in own if name not in fitting], [n for n in fitting if n not in own]
    # Its hooks may convert old names. A network's own method need not return anything.
    missing, unexpected = inner.load_state_dict(fitting, strict=False) or by_name
    left.missing += [name for name in missing if name not in names]
    left.unused += [str(names.get(name, name)) for name in unexpected]
    for name, buffer in added.items():
        kept = saved.entries.get(name, buffer)
        if not is_lazy(buffer):
            kept = kept.to(buffer.device) if kept.shape == buffer.shape else buffer
        inner.register_buffer(name, kept)
    return left


def load_billow_weights(network: nn.Module, state: Mapping[str, Array]) -> Leftovers:
    """Load what fits of a checkpoint's or an export's weights. Either model may have a loss's."""
    tensors, constants = weight_tensors(network)
    own_keys = _by_plain_name(tensors)
    saved_keys = _by_plain_name([key for key in state if key.startswith(WEIGHTS)])
    own = {name: _shape(tensors[key], as_pairs=True) for name, key in own_keys.items()}
    names, left = _renamed(own, {name: state[key].shape for name, key in saved_keys.items()})
    found = {own_keys[n]: state[saved_keys[s]] for n, s in names.items() if s and n in own}
    load_weights(network, found, partial=True)
    left.missing += [n for n, key in own_keys.items() if n not in names and key not in constants]
    left.unused += [source for name, source in names.items() if source and name not in own]
    for listed in (left.missing, left.unused):
        kept = (name for name in listed if name not in (RANGE, SETTLED))
        listed[:] = [name for name in kept if not name.startswith(f"{LOSS}.")]
    return left


def _by_plain_name(keys: Collection[str]) -> dict[str, str]:
    """Return state keys by the names that they would have without `NetworkWithLoss`."""
    names = plain_names({key.removeprefix(WEIGHTS): key for key in keys})
    wrapper = "network." if any(name.startswith(f"{LOSS}.") for name in names) else ""
    return {name.removeprefix(wrapper): key for name, key in names.items()}


def _shape(value: Any, *, as_pairs: bool = False) -> tuple[int, ...] | None:
    if not isinstance(value, Tensor) or is_lazy(value):
        return None
    return tuple((as_real(value.detach()) if as_pairs else value).shape)


def _renamed(own: Shapes, saved: Shapes) -> tuple[dict[str, str | None], Leftovers]:
    """Return the saved names by their names in the network, with None where the shape differs.

    The leftovers are those, and the names that are outside the network's prefix.
    """
    old, new = _prefixes(own, saved)
    names: dict[str, str | None] = {}
    left = Leftovers()
    for source, shape in saved.items():
        name = new + source.removeprefix(old)
        if not source.startswith(old):
            left.unused.append(source)
        elif _fits(own.get(name), shape):
            names[name] = source
        else:
            names[name] = None
            left.reshaped.append(f"{name} {own[name]} was {shape}")
    return names, left


def _fits(own: tuple[int, ...] | None, saved: tuple[int, ...] | None) -> bool:
    return own is None or saved is None or own == saved


def _prefixes(own: Shapes, saved: Shapes) -> tuple[str, str]:
    """Return the prefix to remove from the saved names, and the one to add.

    A wrapper such as DistributedDataParallel adds the first. The second is that of a submodule
    which is all that was saved.

    Raises:
        ValueError: No weight fits, or several parts of the source fit equally well.
    """

    def fitting(old: str, new: str) -> int:
        renamed = {new + n.removeprefix(old): s for n, s in saved.items() if n.startswith(old)}
        return sum(name in own and _fits(own[name], shape) for name, shape in renamed.items())

    if all(name in own for name in saved) and fitting("", ""):
        return "", ""
    counts = {(old, ""): fitting(old, "") for old in _module_paths(saved)}
    shared = [old for old, _ in counts if all(name.startswith(old) for name in saved)]
    wholly = ((old, new) for old in shared for new in _module_paths(own))
    if max(counts.values()) < len(saved):
        counts |= {pair: len(saved) for pair in wholly if fitting(*pair) == len(saved)}
    most = max(counts.values())
    best = [pair for pair, count in counts.items() if count == most]
    if not most:
        raise ValueError(
            f"none of its weights fits the network by name and shape. It has "
            f"{_described(saved)}, and the network has {_described(own)}."
        )
    if len(best) > 1 and ("", "") not in best:
        places = " and ".join(
            f"'{old}' for '{new}'" if new else f"'{old}'" for old, new in best[:2]
        )
        raise ValueError(f"{places} fit equally well. Save a state dict with one of them.")
    return best[0]


def _module_paths(names: Iterable[str]) -> list[str]:
    """Return "" and each prefix of the names that ends with a dot."""
    ends = ((name, i + 1) for name in names for i, letter in enumerate(name) if letter == ".")
    return sorted({"", *(name[:end] for name, end in ends)})


def _described(shapes: Shapes) -> str:
    return ", ".join(f"{name} {shape}" for name, shape in [*shapes.items()][:3]) or "none"

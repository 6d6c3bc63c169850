"""Lossless conversion of weights, gradients and optimizer state to and from NumPy arrays."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Mapping
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor

from learners.protocols import Optimizer, OptimizerInstance
from workflow.errors import CheckpointError
from workflow.types import Array

WEIGHTS = "weights/"
OPTIMIZER = "optimizer/"


def flat_gradient(parameters: Iterable[torch.nn.Parameter]) -> Array:
    """Concatenate all gradients into (d,) float32, with zeros for unused parameters."""
    parts = [(torch.zeros_like(p) if p.grad is None else p.grad).reshape(-1) for p in parameters]
    return torch.cat(parts).to(device="cpu", dtype=torch.float32).numpy()


def set_gradient(parameters: Iterable[torch.nn.Parameter], values: Tensor) -> None:
    """Set the gradients from a flat (d,) tensor, skipping frozen parameters."""
    first = 0
    for parameter in parameters:
        piece = values[first : first + parameter.numel()]
        if parameter.requires_grad:
            parameter.grad = piece.view_as(parameter).to(parameter.dtype)
        first += parameter.numel()


def copy_weights(network: torch.nn.Module) -> dict[str, Array]:
    """Return copies of the weights, keyed by "weights/<name>"."""
    return {WEIGHTS + name: _array(tensor) for name, tensor in network.state_dict().items()}


def with_weights(network: torch.nn.Module, state: Mapping[str, Array]) -> torch.nn.Module:
    """Copy the network and load the state's weights; raise CheckpointError on a mismatch."""
    wanted = {WEIGHTS + name: tensor for name, tensor in network.state_dict().items()}
    given = {name: array for name, array in state.items() if name.startswith(WEIGHTS)}
    tensors = _validated_tensors(given, wanted)
    twin = copy.deepcopy(network)
    twin.load_state_dict({name.removeprefix(WEIGHTS): t for name, t in tensors.items()})
    return twin


class OptimizerState:
    """An optimizer wrapper that exposes state as "optimizer/<parameter>/<entry>" arrays."""

    def __init__(self, plugin: Optimizer, parameters: Mapping[str, torch.nn.Parameter]) -> None:
        self._plugin, self._parameters = plugin, dict(parameters)
        self._optimizer = plugin.build(self._parameters)

    def step(self, number: int) -> None:
        """Run the optimizer for training step `number`."""
        if hasattr(self._optimizer, "at"):
            self._optimizer.at(number)
        self._optimizer.step()

    def arrays(self) -> dict[str, Array]:
        """Return copies of all state entries; empty before the first step."""
        entries = _entries(self._optimizer, self._parameters)
        return {name: _array(tensor) for name, tensor in entries.items()}

    def checked(self, state: Mapping[str, Array]) -> dict[str, Tensor]:
        """Validate and return a state's optimizer entries, which must be complete or absent."""
        given = {name: array for name, array in state.items() if name.startswith(OPTIMIZER)}
        return _validated_tensors(given, self._wanted) if given else {}

    @cached_property
    def _wanted(self) -> dict[str, Tensor]:
        return _entries_after_a_step(self._plugin, self._parameters)

    def load(self, entries: Mapping[str, Tensor]) -> None:
        """Replace the state with validated entries."""
        self._optimizer.state.clear()
        for name, tensor in entries.items():
            parameter, _, entry = name.removeprefix(OPTIMIZER).rpartition("/")
            self._optimizer.state[self._parameters[parameter]][entry] = tensor


def _entries(
    optimizer: OptimizerInstance, parameters: Mapping[str, torch.nn.Parameter]
) -> dict[str, Tensor]:
    return {
        f"{OPTIMIZER}{name}/{entry}": value
        for name, parameter in parameters.items()
        for entry, value in optimizer.state.get(parameter, {}).items()
        if isinstance(value, Tensor)
    }


def _entries_after_a_step(
    plugin: Optimizer, parameters: Mapping[str, torch.nn.Parameter]
) -> dict[str, Tensor]:
    """Discover the optimizer's lazily created entries by stepping a copy of the parameters."""
    twins = {
        name: torch.nn.Parameter(p.detach().clone(), requires_grad=p.requires_grad)
        for name, p in parameters.items()
    }
    optimizer = plugin.build(twins)
    for twin in twins.values():
        twin.grad = torch.zeros_like(twin) if twin.requires_grad else None
    if hasattr(optimizer, "at"):
        optimizer.at(0)
    optimizer.step()
    return _entries(optimizer, twins)


def _validated_tensors(
    given: Mapping[str, Array], wanted: Mapping[str, Tensor]
) -> dict[str, Tensor]:
    """Convert arrays to tensors after checking names, shapes, dtypes and finiteness."""
    if given.keys() != wanted.keys():
        missing, unknown = (
            sorted(wanted.keys() - given.keys()),
            sorted(given.keys() - wanted.keys()),
        )
        raise CheckpointError(
            f"state: missing {_summarise_names(missing)}; unknown {_summarise_names(unknown)}. "
            "It belongs to another model or optimizer. Use the config that it was written with."
        )
    return {name: _tensor(name, given[name], like=wanted[name]) for name in wanted}


def _tensor(name: str, array: Array, *, like: Tensor) -> Tensor:
    wanted: np.dtype[Any] = _array(like).dtype
    array = np.array(array)
    if array.shape != tuple(like.shape) or array.dtype != wanted:
        raise CheckpointError(
            f"state: '{name}' must be {wanted} {tuple(like.shape)}, got {array.dtype} "
            f"{array.shape}. Use the config that it was written with."
        )
    if not np.isfinite(array).all():
        raise CheckpointError(
            f"state: '{name}': {np.count_nonzero(~np.isfinite(array)):,} of {array.size:,} values "
            "are not finite. Use an earlier checkpoint."
        )
    return torch.from_numpy(array).to(like.device)


def _array(tensor: Tensor) -> Array:
    return tensor.detach().to("cpu", copy=True).numpy()


def _summarise_names(names: list[str]) -> str:
    if not names:
        return "none"
    return f"'{names[0]}'" + (f" and {len(names) - 1} more" if names[1:] else "")

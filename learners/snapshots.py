"""Weights, gradients and optimizer state as NumPy arrays, and back, bit for bit."""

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
    """All gradients in one (d,) float32 array; zeros for a parameter that the loss did not use."""
    parts = [(torch.zeros_like(p) if p.grad is None else p.grad).reshape(-1) for p in parameters]
    return torch.cat(parts).to(device="cpu", dtype=torch.float32).numpy()


def set_gradient(parameters: Iterable[torch.nn.Parameter], values: Tensor) -> None:
    """Give each parameter its piece of a flat (d,) tensor as its gradient; none to frozen ones."""
    first = 0
    for parameter in parameters:
        piece = values[first : first + parameter.numel()]
        if parameter.requires_grad:
            parameter.grad = piece.view_as(parameter).to(parameter.dtype)
        first += parameter.numel()


def copy_weights(network: torch.nn.Module) -> dict[str, Array]:
    """Copies of the weights by "weights/<name>"."""
    return {WEIGHTS + name: _array(tensor) for name, tensor in network.state_dict().items()}


def with_weights(network: torch.nn.Module, state: Mapping[str, Array]) -> torch.nn.Module:
    """A copy of the network that has the weights of a state; CheckpointError if they do not fit."""
    wanted = {WEIGHTS + name: tensor for name, tensor in network.state_dict().items()}
    given = {name: array for name, array in state.items() if name.startswith(WEIGHTS)}
    tensors = _validated_tensors(given, wanted)
    twin = copy.deepcopy(network)
    twin.load_state_dict({name.removeprefix(WEIGHTS): t for name, t in tensors.items()})
    return twin


class OptimizerState:
    """An optimizer whose state is arrays by "optimizer/<parameter>/<entry>"."""

    def __init__(self, plugin: Optimizer, parameters: Mapping[str, torch.nn.Parameter]) -> None:
        self._plugin, self._parameters = plugin, dict(parameters)
        self._optimizer = plugin.build(self._parameters)

    def step(self, number: int) -> None:
        """Change the parameters by their gradients, in training step `number`."""
        if hasattr(self._optimizer, "at"):
            self._optimizer.at(number)
        self._optimizer.step()

    def arrays(self) -> dict[str, Array]:
        """Copies of all entries; none before the first step."""
        entries = _entries(self._optimizer, self._parameters)
        return {name: _array(tensor) for name, tensor in entries.items()}

    def checked(self, state: Mapping[str, Array]) -> dict[str, Tensor]:
        """The optimizer's entries of a state: all or, before the first step, none of them."""
        given = {name: array for name, array in state.items() if name.startswith(OPTIMIZER)}
        return _validated_tensors(given, self._wanted) if given else {}

    @cached_property
    def _wanted(self) -> dict[str, Tensor]:
        return _entries_after_a_step(self._plugin, self._parameters)

    def load(self, entries: Mapping[str, Tensor]) -> None:
        """Replace the state by checked entries."""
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
    """What entries the optimizer keeps: it makes them only in a first step, so a twin takes one."""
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
    """The given arrays as tensors, all of the wanted names, shapes and dtypes, and finite."""
    if given.keys() != wanted.keys():
        missing, unknown = (
            sorted(wanted.keys() - given.keys()),
            sorted(given.keys() - wanted.keys()),
        )
        raise CheckpointError(
            f"state: missing {_summarise_names(missing)}; unknown {_summarise_names(unknown)}. "
            "It is of another model or optimizer: use the config that it was written with."
        )
    return {name: _tensor(name, given[name], like=wanted[name]) for name in wanted}


def _tensor(name: str, array: Array, *, like: Tensor) -> Tensor:
    wanted: np.dtype[Any] = _array(like).dtype
    array = np.array(array)
    if array.shape != tuple(like.shape) or array.dtype != wanted:
        raise CheckpointError(
            f"state: '{name}': wanted {wanted} {tuple(like.shape)}, got {array.dtype} "
            f"{array.shape}. Use the config that it was written with."
        )
    if not np.isfinite(array).all():
        raise CheckpointError(
            f"state: '{name}': wanted finite values, got "
            f"{np.count_nonzero(~np.isfinite(array)):,} of {array.size:,} that are not. "
            "Go back to an earlier checkpoint."
        )
    return torch.from_numpy(array).to(like.device)


def _array(tensor: Tensor) -> Array:
    return tensor.detach().to("cpu", copy=True).numpy()


def _summarise_names(names: list[str]) -> str:
    if not names:
        return "none"
    return f"'{names[0]}'" + (f" and {len(names) - 1} more" if names[1:] else "")

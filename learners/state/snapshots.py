"""Lossless conversion of weights, gradients and optimizer state to and from NumPy arrays."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.parameter import is_lazy

from learners.components.complex_values import as_real
from learners.optimizers import SGD, Adam, Soap
from learners.protocols import Optimizer, OptimizerInstance
from learners.runtime.compiled import plain_names
from learners.state.buffers import dense_buffers, same_values
from learners.state.group_state import GroupState
from learners.state.layout import FlatLayout
from learners.state.schedule_state import ScheduleState
from learners.torch_optim import Scheduled, TorchOptimizer
from workflow.data.module_copy import copy_network
from workflow.data.types import Array
from workflow.errors import CheckpointError

WEIGHTS = "weights/"
OPTIMIZER = "optimizer/"
GROUPS = "optimizer/param_groups"  # state key; see `learners.state.group_state`
SCHEDULE = "optimizer/schedule"  # the same; see `learners.state.schedule_state`
ENCODED = ".json"  # ends the key of an entry that is neither a tensor nor a number
CONSTANTS = "_billow_constants"  # attribute of a network; see `remember_constants`


def set_gradient(parameters: Iterable[torch.nn.Parameter], values: Tensor) -> None:
    """Set the gradients from a flat (d,) tensor, skipping frozen parameters."""
    FlatLayout(parameters).set_gradients(values)


def remember_constants(network: torch.nn.Module) -> None:
    """Record the buffers that are stored only once they differ from their present value.

    These are non-persistent buffers, and masks with infinities, which checkpoints reject.
    """
    vars(network)[CONSTANTS] = {
        name: buffer.detach().clone()
        for name, buffer in dense_buffers(network).items()
        if not is_lazy(buffer) and not (_persistent(network, name) and buffer.isfinite().all())
    }


def _persistent(network: torch.nn.Module, name: str) -> bool:
    module, _, key = name.rpartition(".")
    return key not in network.get_submodule(module)._non_persistent_buffers_set


def weight_tensors(network: torch.nn.Module) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """Return the parameters and buffers, and the initial values of optional ones, by state key."""
    tensors: dict[str, Tensor] = {WEIGHTS + name: p for name, p in network.named_parameters()}
    constants, initial = vars(network).get(CONSTANTS, {}), {}
    for name, buffer in dense_buffers(network).items():
        if name in constants and constants[name].shape == buffer.shape:
            initial[WEIGHTS + name] = constants[name]
        elif not _persistent(network, name):
            continue  # a cache
        tensors[WEIGHTS + name] = buffer
    return tensors, initial


def lazy_weights(network: torch.nn.Module) -> list[str]:
    """Return the names of the parameters and buffers whose shape is not known yet."""
    return [n for n, t in (*network.named_parameters(), *network.named_buffers()) if is_lazy(t)]


def view_weights(network: torch.nn.Module) -> dict[str, Array]:
    """Return parameters and buffers by "weights/<name>", sharing their memory where possible.

    Tied weights appear under their first name, complex values as pairs and bfloat16 as float32.
    """
    tensors, initial = weight_tensors(network)
    return {
        name: _view(tensor)
        for name, tensor in tensors.items()
        if name not in initial or not same_values(tensor, initial[name])
    }


def copy_weights(network: torch.nn.Module) -> dict[str, Array]:
    """Return copies of the arrays of `view_weights`."""
    return {name: array.copy() for name, array in view_weights(network).items()}


def load_weights(
    network: torch.nn.Module, state: Mapping[str, Array], *, partial: bool = False
) -> None:
    """Load a state's weights in place; raise CheckpointError first if they do not match.

    A `partial` state may lack any of them.
    """
    tensors, initial = weight_tensors(network)
    given = {name: array for name, array in plain_names(state).items() if name.startswith(WEIGHTS)}
    for name, tensor in tensors.items():
        if is_lazy(tensor) and name in given:
            shape = given[name].shape
            tensor.materialize(shape[:-1] if tensor.dtype.is_complex else shape)
    optional = tensors if partial else initial
    wanted = {name: t for name, t in tensors.items() if name in given or name not in optional}
    for name, value in (initial | _validated_tensors(given, wanted, copy=False)).items():
        if 0 in tensors[name].stride():  # an expanded tensor cannot be written to
            if not same_values(tensors[name], value):
                tensors[name].data = value.to(tensors[name].device, copy=True)
        else:
            tensors[name].detach().copy_(value)


def with_weights(network: torch.nn.Module, state: Mapping[str, Array]) -> torch.nn.Module:
    """Copy the network and load the state's weights; raise CheckpointError on a mismatch."""
    twin = copy_network(network)
    load_weights(twin, state)
    return twin


class OptimizerState:
    """An optimizer wrapper that exposes state as "optimizer/<parameter>/<entry>" arrays.

    Any state that belongs to no parameter is in the further arrays GROUPS and SCHEDULE.

    Attributes:
        lr: The first parameter group's learning rate in the last step, if known.
    """

    def __init__(self, plugin: Optimizer, parameters: Mapping[str, torch.nn.Parameter]) -> None:
        self._plugin, self._parameters = plugin, dict(parameters)
        self._optimizer = plugin.build(self._parameters)
        self._shared = GroupState(self._optimizer, self._parameters)
        self._schedule = ScheduleState(self._optimizer, self._shared)
        self._step = -1
        self.lr: float | None = None

    @property
    def groups(self) -> list[dict[str, Any]]:
        """The parameter groups, if the optimizer has any."""
        return getattr(self._optimizer, "param_groups", [])

    def step(self, number: int, rate_factor: float = 1.0) -> None:
        """Run the optimizer for training step `number`, with a factor on its learning rates."""
        if hasattr(self._optimizer, "at"):
            self._optimizer.at(number)
        if (groups := self.groups) and groups[0].get("lr") is not None:
            self.lr = float(groups[0]["lr"])
        if rate_factor == 1:
            self._optimizer.step()
        else:
            self._shortened_step(rate_factor)
        self._step = number
        if hasattr(self._optimizer, "at") and groups and groups[0].get("lr") is not None:
            self._shared.adapts_lr |= float(groups[0]["lr"]) != self.lr
        if self.lr is not None:
            self.lr *= rate_factor

    @torch.no_grad()
    def _shortened_step(self, factor: float) -> None:
        """Go only a part of the way, which suits optimizers that set their own rates too."""
        parameters = [p for p in self._parameters.values() if p.requires_grad]
        before = [parameter.clone() for parameter in parameters]
        self._optimizer.step()
        torch._foreach_lerp_([*parameters], before, 1 - factor)

    def arrays(self) -> dict[str, Array]:
        """Return copies of all state entries; empty before the first step."""
        return {name: array.copy() for name, array in self.views().items()}

    def copies(self) -> tuple[dict[str, Tensor], dict[str, Array]]:
        """Return what `load` and `restart` need of an optimizer that `is_known`."""
        entries = _entries(self._optimizer, self._parameters)
        copies = {n: v.clone() if isinstance(v, Tensor) else v for n, v in entries.items()}
        schedule = self._schedule.save()
        return copies, {} if schedule is None else {SCHEDULE: schedule}

    def views(self) -> dict[str, Array]:
        """Like `arrays`, sharing their memory where possible."""
        entries = _entries(self._optimizer, self._parameters)
        arrays = {name: _view(value) for name, value in entries.items() if _is_array(value)}
        others = self._shared.entries({n: v for n, v in entries.items() if n not in arrays})
        for name, text in others.items():
            if text is not None:
                arrays[name + ENCODED] = np.frombuffer(text.encode(), np.uint8)
        lost = {_owner(name): name for name, text in others.items() if text is None}
        if lost:  # the optimizer starts such a parameter anew
            name = next(iter(lost.values()))
            self._shared.warn(name.removeprefix(OPTIMIZER), entries[name])
            arrays = {name: array for name, array in arrays.items() if _owner(name) not in lost}
        records = {
            GROUPS: self._shared.save(self._optimizer, self._step),
            SCHEDULE: self._schedule.save(),
        }
        return arrays | {name: record for name, record in records.items() if record is not None}

    def checked(self, state: Mapping[str, Array]) -> dict[str, Tensor]:
        """Validate and return a state's optimizer entries; a parameter has all or none."""
        given = {n: array for n, array in plain_names(state).items() if n.startswith(OPTIMIZER)}
        given.pop(SCHEDULE, None)  # for `restart`
        if not given:
            return {}
        used = {name.rpartition("/")[0] for name in given}
        known = _entries_after_a_step(self._plugin, self._parameters)  # too large to keep
        wanted = {n: t for n, t in known.items() if n.rpartition("/")[0] in used and _is_array(t)}
        shared = {n: torch.tensor(given.pop(n)) for n in [*given] if n.endswith(ENCODED)}
        if GROUPS in given:
            self._shared.parse(given[GROUPS])
            shared[GROUPS] = torch.tensor(given.pop(GROUPS))
        if not self._is_standard:  # its entries may depend on the step, gradients and weights
            wanted = {
                name: _template(array, wanted.get(name), owner.device)
                for name, array in given.items()
                if (owner := self._parameters.get(_owner(name))) is not None
            }
        # A moment that has overflowed stays so, as in plain PyTorch.
        return _validated_tensors(given, wanted, finite=False) | shared

    @property
    def _is_standard(self) -> bool:
        """Whether the optimizer is one of Billow's or torch's."""
        plugin = self._plugin.optimizer if isinstance(self._plugin, Scheduled) else self._plugin
        of_torch = isinstance(plugin, TorchOptimizer) and plugin.optimizer.use.startswith("torch.")
        return of_torch or type(plugin) in (Adam, SGD)

    @property
    def is_known(self) -> bool:
        """Whether all its state is known to be in its entries and its schedule."""
        plugin = self._plugin.optimizer if isinstance(self._plugin, Scheduled) else self._plugin
        is_soap = isinstance(plugin, TorchOptimizer) and plugin.optimizer.target is Soap
        return is_soap or self._is_standard

    def restart(self, updates: int, state: Mapping[str, Array] | None = None) -> None:
        """Rebuild the optimizer, with its schedule as in a state or else after `updates` steps.

        This may change the weights and the state entries, so load both afterwards.
        """
        self._rebuild()
        if state and SCHEDULE in state and self._schedule.load(state[SCHEDULE]):
            return
        if hasattr(self._optimizer, "at"):
            if updates:  # now, while no peer waits for this learner
                self._optimizer.at(updates - 1)
            return
        if self._is_standard:
            return
        for make_gradient in (lambda _: None, torch.zeros_like):
            with suppress(Exception):  # it may need gradients, or divide by their norm
                self._repeat(updates, make_gradient)
                return
            self._rebuild()
        self._repeat(updates, torch.ones_like)

    def _rebuild(self) -> None:
        self._optimizer = self._plugin.build(self._parameters)
        self._shared.reset(self._optimizer)
        self._schedule = ScheduleState(self._optimizer, self._shared)

    def _repeat(self, updates: int, make_gradient: Callable[[Tensor], Tensor | None]) -> None:
        for p in self._parameters.values():
            p.grad = make_gradient(p) if p.requires_grad else None
        for number in range(updates):
            self._optimizer.step()
            if not number and self._schedule.is_new():  # nothing in it counts the steps
                return

    def load(self, entries: Mapping[str, Tensor]) -> None:
        """Replace the state with validated entries."""
        state: Any = self._optimizer.state  # string keys belong to GROUPS
        for key in [key for key in state if not isinstance(key, str)]:
            del state[key]
        for name, tensor in entries.items():
            if name == GROUPS:
                self._step = self._shared.load(self._optimizer, tensor.numpy())
                continue
            entry = name.rpartition("/")[2]
            values = {entry: tensor}
            if entry.endswith(ENCODED):
                text = tensor.numpy().tobytes().decode()
                values = self._shared.decoded({entry.removesuffix(ENCODED): text})
            state.setdefault(self._parameters[_owner(name)], {}).update(values)


def _owner(name: str) -> str:
    """Return the name of the parameter that an optimizer entry belongs to."""
    return name.removeprefix(OPTIMIZER).rpartition("/")[0]


def _template(array: Array, expected: Tensor | float | None, device: torch.device) -> Any:
    """Return `expected` if it describes a saved entry, or else a value of the entry's own type."""
    if expected is not None:
        like = _view(expected)
        if (like.shape, like.dtype) == (array.shape, array.dtype):
            return expected
    if not array.ndim and array.dtype in (np.int64, np.float64, np.bool_):  # a Python number
        return array.item()
    return torch.tensor(array, device=device)


def _entries(
    optimizer: OptimizerInstance, parameters: Mapping[str, torch.nn.Parameter]
) -> dict[str, Any]:
    return {
        f"{OPTIMIZER}{name}/{entry}": value
        for name, parameter in parameters.items()
        for entry, value in optimizer.state.get(parameter, {}).items()
        if value is not None
    }


def _is_array(value: object) -> bool:
    return isinstance(value, Tensor | int | float)


def _entries_after_a_step(
    plugin: Optimizer, parameters: Mapping[str, torch.nn.Parameter]
) -> dict[str, Tensor]:
    """Discover the optimizer's lazily created entries by stepping a copy of the parameters."""
    twins = {  # a parameter that is frozen now may have been trained before
        name: torch.nn.Parameter(p.detach().clone(), p.is_floating_point() or p.is_complex())
        for name, p in parameters.items()
    }
    optimizer = plugin.build(twins)
    for twin in twins.values():
        twin.grad = torch.ones_like(twin) if twin.requires_grad else None
    if hasattr(optimizer, "at"):
        optimizer.at(0)
    optimizer.step()
    return _entries(optimizer, twins)


def _validated_tensors(
    given: Mapping[str, Array],
    wanted: Mapping[str, Tensor],
    *,
    copy: bool = True,
    finite: bool = True,
) -> dict[str, Tensor]:
    """Convert arrays to tensors after checking names, shapes, dtypes and, if asked, finiteness.

    Without `copy`, the tensors may share the arrays' memory, and must only be read.
    """
    if given.keys() != wanted.keys():
        missing, unknown = (
            sorted(wanted.keys() - given.keys()),
            sorted(given.keys() - wanted.keys()),
        )
        raise CheckpointError(
            f"state: missing {_summarise_names(missing)}; unknown {_summarise_names(unknown)}. "
            "It belongs to another model or optimizer. Use the config that it was written with."
        )
    return {
        name: _tensor(name, given[name], like=wanted[name], copy=copy, finite=finite)
        for name in wanted
    }


def _tensor(name: str, array: Array, *, like: Tensor | float, copy: bool, finite: bool) -> Any:
    wanted, array = _view(like), np.array(array, order="C", copy=copy or None)
    if not isinstance(like, Tensor) and array.shape == ():
        return array.item()
    if not isinstance(like, Tensor) or (array.shape, array.dtype) != (wanted.shape, wanted.dtype):
        raise CheckpointError(
            f"state: '{name}' must be {wanted.dtype} {wanted.shape}, got {array.dtype} "
            f"{array.shape}. Use the config that it was written with."
        )
    if finite and not np.isfinite(array).all():
        raise CheckpointError(
            f"state: '{name}': {np.count_nonzero(~np.isfinite(array)):,} of {array.size:,} values "
            "are not finite. Use an earlier checkpoint."
        )
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The given NumPy array is not writable")
        tensor = torch.from_numpy(array)
    tensor = torch.view_as_complex(tensor) if like.is_complex() else tensor
    if copy and not like.is_contiguous():
        # Fused optimizers assume that their state has the strides of its parameter.
        return torch.empty_like(like).copy_(tensor)
    return tensor.to(like)


def _view(value: Tensor | float) -> Array:
    if not isinstance(value, Tensor):
        return np.array(value)
    tensor = as_real(value.detach()).cpu()
    return (tensor.float() if tensor.dtype == torch.bfloat16 else tensor).numpy()


def _summarise_names(names: list[str]) -> str:
    if not names:
        return "none"
    return f"'{names[0]}'" + (f" and {len(names) - 1} more" if names[1:] else "")

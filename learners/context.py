"""What a loss may know besides the output and the target: inputs, parameters and units."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping
from functools import cached_property

import numpy as np
import torch
from torch import Tensor, nn

from learners.data.inputs import VALID
from workflow import context_arrays
from workflow.context_arrays import MEAN, PARAMETER, SPACING, STD, STEP, TIME_STEP
from workflow.errors import ConfigError, DataError
from workflow.plugins import Call, parameters_of, suggest_name
from workflow.types import Array

SAME_SPACING = 1e-6  # relative difference


class LossContext:
    """The physics of one model step of a batch.

    Numbers that can differ between samples are tensors on the network's device. They have the shape
    (samples, 1, ...), so that they broadcast with the target.

    Attributes:
        inputs: The normalised inputs by name, as they were before the network saw them. In an
            unrolled step, their frames are the model's earlier outputs.
        step: The number of training steps so far.
        training: False in validation.
    """

    def __init__(self, arrays: Mapping[str, Tensor], *, target: str, training: bool) -> None:
        self._arrays = arrays
        self._data = {
            name: tensor
            for name, tensor in context_arrays.without_context(arrays).items()
            if not name.endswith(VALID)
        }
        self._target = target if target in self._data else next(iter(self._data))
        self._device = self._data[self._target].device
        self.inputs = {name: t.clone() for name, t in self._data.items() if name != target}
        self.step = int(arrays[STEP][0]) if STEP in arrays else 0
        self.training = training

    @property
    def parameters(self) -> Mapping[str, Tensor]:
        """The simulation's parameters at the target's time, by name, in their own units."""
        return _Parameters(self)

    @cached_property
    def dt(self) -> Tensor:
        """The time [s] from the newest input frame to the target."""
        return self._per_sample(TIME_STEP, "context.dt needs the input frames of NextStep.")

    @cached_property
    def spacing(self) -> tuple[float, ...]:
        """The cell size [m] along each axis of the grid, in array order."""
        sizes = self._known(
            SPACING,
            "context.spacing is unknown: the source has no grid, or one of your transforms changes "
            "it. Use Crop or Coarsen, or pass the cell size to your loss as an argument.",
        )
        if not torch.allclose(sizes, sizes[:1], rtol=SAME_SPACING, atol=0):
            raise DataError(
                "context.spacing differs between the samples. Have the simulation write its cell "
                "size as a parameter, and use context.parameters."
            )
        return tuple(sizes[0].tolist())

    @property
    def valid(self) -> Tensor:
        """Which cells of the target are valid, as a Boolean tensor of its shape."""
        marked = self._arrays.get(self._target + VALID)
        if marked is None:
            return torch.ones_like(self._data[self._target], dtype=torch.bool)
        return marked

    @property
    def generator(self) -> torch.Generator:
        """A generator on the device. Its seed is that of the batch, and fixed in validation."""
        if self._device.type == "cuda":
            return torch.cuda.default_generators[self._device.index or 0]
        return torch.default_generator

    def physical(self, tensor: Tensor, name: str | None = None) -> Tensor:
        """Convert a normalised tensor (samples, ...) to physical units. This is differentiable.

        Args:
            tensor: An output, the target, one of `inputs` or a slice of one.
            name: The array whose units any other tensor has; by default the target.

        Returns:
            A float32 tensor, or float64 if float32 would lose the signal of the array.

        Raises:
            ConfigError: The normaliser does more than shift and scale.
            DataError: The tensor does not have the axes and the channels of that array.
        """
        if name is not None:
            return self._scaled(tensor, name)
        for own, whole in (*self.inputs.items(), *self._data.items()):
            if tensor is whole:
                return self._scaled(tensor, own)
            if tensor._base is whole and whole.is_contiguous():
                scaled = self._scaled(whole, own).contiguous()
                return scaled.as_strided(tensor.size(), tensor.stride(), tensor.storage_offset())
        return self._scaled(tensor, self._target)

    def _scaled(self, tensor: Tensor, name: str) -> Tensor:
        if name not in self._data:
            raise DataError(f"context.physical: no array '{name}'.{suggest_name(name, self._data)}")
        if MEAN + name not in self._arrays:
            raise ConfigError(
                "context.physical needs the built-in replay, and a normaliser whose method `scale` "
                "returns the mean and the standard deviation."
            )
        mean = self._arrays[MEAN + name][0].to(self._device, non_blocking=True)
        std = self._arrays[STD + name][0].to(self._device, non_blocking=True)
        shape = self._data[name].shape
        scaled_axes = [axis for axis in range(-mean.ndim, 0) if mean.shape[axis] == shape[axis]]
        if tensor.ndim < len(shape) or any(tensor.shape[a] != shape[a] for a in scaled_axes):
            raise DataError(
                f"context.physical got shape {tuple(tensor.shape)}, but '{name}' has "
                f"{tuple(shape)}. Convert a whole array before you slice it, or name its array: "
                "context.physical(tensor, 'input')."
            )
        return tensor * std + mean

    def _known(self, name: str, otherwise: str) -> Tensor:
        """Return an array of the context, which is on the CPU."""
        if TIME_STEP not in self._arrays:
            raise DataError(
                "The loss needs the context of its samples, which these arrays lack. Pass all "
                "arrays of a callback's samples or of a surrogate's examples."
            )
        if self._arrays[name].isnan().any():
            raise DataError(otherwise)
        return self._arrays[name]

    def _per_sample(self, name: str, otherwise: str) -> Tensor:
        target = self._data[self._target]
        dtype = self._arrays.get(MEAN + self._target, target).dtype
        values = self._known(name, otherwise).reshape(-1, *[1] * (target.ndim - 1))
        return values.to(dtype).to(self._device, non_blocking=True)


class _Parameters(Mapping[str, Tensor]):
    """Copies a parameter to the device only when it is used."""

    def __init__(self, context: LossContext) -> None:
        self._context = context
        arrays = context._arrays
        self._names = sorted(n.removeprefix(PARAMETER) for n in arrays if n.startswith(PARAMETER))

    def __getitem__(self, name: str) -> Tensor:
        if name not in self._names:
            raise KeyError(f"The samples have no parameter '{name}'.{suggest_name(name, self)}")
        absent = f"Some outputs lack the parameter '{name}'. Write it with every output."
        return self._context._per_sample(PARAMETER + name, absent)

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)

    def __len__(self) -> int:
        return len(self._names)


def context_tensors(arrays: Mapping[str, Array], step: int) -> dict[str, Tensor]:
    """Return a batch's context, if it has one. It stays on the CPU, where reading costs no wait."""
    found = context_arrays.context_of(arrays)
    if found:
        found[STEP] = np.full(len(next(iter(found.values()))), step)
    return {name: torch.tensor(array) for name, array in found.items()}


def context_parameter(loss: Call) -> str | None:
    """Return the parameter by which a loss asks for the context, if any.

    It is named "context", or is the third and has no value yet. A third one with a default, such as
    `reduction`, is an option of the loss.
    """
    function = loss.target
    given = loss.arguments
    leading = 2  # the output and the target
    if isinstance(function, type):
        function = function.forward if issubclass(function, nn.Module) else function.__call__
        given = {}
        leading = 3
    elif isinstance(function, nn.Module):
        function = function.forward
    kinds = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
    later = list((parameters_of(function) or {}).values())[leading:]
    for index, parameter in enumerate(later):
        is_required_third = index == 0 and parameter.default is parameter.empty
        is_free = parameter.kind in kinds and parameter.name not in given
        if is_free and (parameter.name == "context" or is_required_third):
            return parameter.name
    return None

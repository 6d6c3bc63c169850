"""What a loss may know besides the output and the target: inputs, parameters and units."""

from __future__ import annotations

import inspect
import logging
import re
from collections.abc import Iterator, Mapping
from functools import cache, cached_property

import numpy as np
import torch
from torch import Tensor, nn

from learners.components.score_units import as_tensor, convert
from learners.data.inputs import VALID
from workflow.data.abilities import context_arrays
from workflow.data.abilities.context_arrays import (
    LAW,
    MEAN,
    PARAMETER,
    SPACING,
    STD,
    STEP,
    TIME,
    TIME_STEP,
    UNROLLED_STEP,
)
from workflow.data.plugins import Call, parameters_of, suggest_name
from workflow.data.scaling import PowerLaw
from workflow.data.types import Array
from workflow.data.windows.steps import INPUT
from workflow.errors import ConfigError, DataError
from workflow.scoring.score_units import Conversion, Units

log = logging.getLogger(__name__)

SAME_SPACING = 1e-6  # relative difference
TIME_RESOLUTION = 2.0**-14  # of a time; float32 has about 1,000 values in it
CHECKED_STEPS = 4  # at the start, in which the origin of a converted tensor is examined


class LossContext:
    """The physics of one model step of a batch.

    Numbers that can differ between samples are tensors on the network's device. They have the shape
    (samples, 1, ...), so that they broadcast with the target.

    Attributes:
        inputs: The normalised inputs by name, as they were before the network saw them. In an
            unrolled step, their frames are the model's earlier outputs.
        step: The number of training steps so far.
        unrolled_step: Which model step of the sample this is, from 0; see `NextStep.unroll`.
        training: False in validation.
        knows_valid: Whether the loss has asked for `valid`.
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
        self.unrolled_step = int(arrays[UNROLLED_STEP][0]) if UNROLLED_STEP in arrays else 0
        self.training = training
        self.knows_valid = False

    def in_units(self, units: Units) -> LossContext:
        """Return the context of a target and its earlier frames that are converted to `units`."""
        if self._target not in units:
            return self
        factor, shift, frames = units[self._target]
        arrays = {**self._arrays, **self.inputs}
        _convert(arrays, self._target, factor, shift)
        if frames and INPUT in self.inputs:
            given = [(0, arrays[INPUT].shape[1] - frames * len(factor))]
            given += [(0, 0)] * (factor.ndim - 1)
            factor = np.pad(np.concatenate([factor] * frames), given, constant_values=1)
            _convert(arrays, INPUT, factor, np.pad(np.concatenate([shift] * frames), given))
        return LossContext(arrays, target=self._target, training=self.training)

    @property
    def parameters(self) -> Mapping[str, Tensor]:
        """The simulation's parameters at the target's time, by name, in their own units."""
        return _Parameters(self)

    @cached_property
    def time(self) -> Tensor:
        """The simulation's time [s] at the target. It is float64 if float32 would blur `dt`."""
        unknown = "context.time is unknown: an earlier release stored these samples without it."
        times = self._known(TIME, unknown)
        is_blurred = bool((TIME_RESOLUTION * times.abs() > self._arrays[TIME_STEP]).any())
        return self._per_sample(TIME, unknown, torch.float64 if is_blurred else None)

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
        self.knows_valid = True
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
            name: The array whose units any other tensor has. What is computed from the output
                needs none.

        Returns:
            A float32 tensor, or float64 if float32 would lose the signal of the array.

        Raises:
            ConfigError: The normaliser does more than shift and scale.
            DataError: The tensor does not have the axes and the channels of that array, or is a
                copy of an input's channels that has no `name`.
        """
        if name is not None:
            return self._scaled(tensor, name)
        for own, whole in (*self.inputs.items(), *self._data.items()):
            if tensor is whole:
                return self._scaled(tensor, own)
        for own, whole in (*self.inputs.items(), *self._data.items()):
            if (offset := _offset_within(tensor, whole)) is not None:
                scaled = torch.empty_strided(
                    whole.size(), whole.stride(), dtype=self._dtype(own), device=whole.device
                )
                scaled.copy_(self._scaled(whole, own))
                return scaled.as_strided(tensor.size(), tensor.stride(), offset)
        scaled = self._scaled(tensor, self._target)
        if self.training and torch.is_grad_enabled() and not tensor.requires_grad:
            self._check_origin(tensor)
        return scaled

    def _dtype(self, name: str) -> torch.dtype:
        return self._arrays.get(MEAN + name, self._data[name]).dtype

    def _check_origin(self, tensor: Tensor) -> None:
        """Refuse or warn if a tensor that is not the network's may be in an input's units."""
        if self.step >= CHECKED_STEPS or _has_channels_of(tensor, self._data[self._target]):
            return
        others = [name for name in self.inputs if not self._has_units_of_target(name)]
        for name in others:
            if _has_channels_of(tensor, self.inputs[name]):
                raise DataError(
                    f"context.physical got a copy of channels of '{name}', whose units it cannot "
                    f"tell. Convert the whole array first: context.physical(whole, '{name}')."
                )
        if others:
            _warn_of_assumed_units(self._target)

    def _has_units_of_target(self, name: str) -> bool:
        """Return whether all of an array's channels repeat the scales of the target's."""
        for prefix in (MEAN, STD):
            own, target = (self._arrays[prefix + n][0].flatten() for n in (name, self._target))
            if len(own) % len(target) or not (own.reshape(-1, len(target)) == target).all():
                return False
        return True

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
        scaled = tensor * std + mean
        if LAW + name in self._arrays:
            scaled = PowerLaw(*self._arrays[LAW + name][0]).expand(scaled.double()).type_as(scaled)
        return scaled

    def _known(self, name: str, otherwise: str) -> Tensor:
        """Return an array of the context, which is on the CPU."""
        if TIME_STEP not in self._arrays:
            raise DataError(
                "The loss needs the context of its samples, which these arrays lack. Pass all "
                "arrays of a callback's samples or of a surrogate's examples."
            )
        if name not in self._arrays or self._arrays[name].isnan().any():
            raise DataError(otherwise)
        return self._arrays[name]

    def _per_sample(self, name: str, otherwise: str, dtype: torch.dtype | None = None) -> Tensor:
        target = self._data[self._target]
        dtype = dtype or self._arrays.get(MEAN + self._target, target).dtype
        values = self._known(name, otherwise).reshape(-1, *[1] * (target.ndim - 1))
        return values.to(dtype).to(self._device, non_blocking=True)


def _convert(arrays: dict[str, Tensor], name: str, factor: Array, shift: Array) -> None:
    """Replace an array by `array * factor + shift`, and adapt its way to physical units."""
    converted = convert({name: Conversion(factor, shift)}, name, arrays[name])
    arrays[name] = converted * arrays[name + VALID] if name + VALID in arrays else converted
    if MEAN + name in arrays:
        mean, std = arrays[MEAN + name], arrays[STD + name]
        arrays[STD + name] = std / as_tensor(factor, std)
        arrays[MEAN + name] = mean - std * as_tensor(shift / factor, std)


def _offset_within(tensor: Tensor, whole: Tensor) -> int | None:
    """Return where a view begins among the values of another tensor, or None if it is no view."""
    try:
        if tensor.untyped_storage().data_ptr() != whole.untyped_storage().data_ptr():
            return None
    except RuntimeError:  # within torch.func, a tensor has no storage
        return None

    def span(t: Tensor) -> int:
        return sum((size - 1) * step for size, step in zip(t.size(), t.stride(), strict=True))

    offset = int(tensor.storage_offset() - whole.storage_offset())
    return offset if 0 <= offset <= span(whole) - span(tensor) else None


def _has_channels_of(tensor: Tensor, whole: Tensor) -> bool:
    """Return whether each channel has the values of one of another tensor's, in any order."""
    if tensor.ndim < 2 or (len(tensor), *tensor.shape[2:]) != (len(whole), *whole.shape[2:]):
        return False
    own, known = (t.detach().transpose(0, 1).flatten(1).sort().values for t in (tensor, whole))
    return all(any(torch.equal(channel, other) for other in known) for channel in own)


@cache  # once in each process
def _warn_of_assumed_units(target: str) -> None:
    log.warning(
        "context.physical got a tensor that does not come from the network, and takes it to have "
        "the units of '%s'. Name its array, as in context.physical(tensor, '%s').",
        *(target, target),
    )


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
        if is_free and re.search("ctx|context", f"{parameter.name} {parameter.annotation}", re.I):
            _warn_of_default(parameter.name)
    return None


@cache
def _warn_of_default(name: str) -> None:
    text = "The loss's '%s' keeps its default. To receive the context, name it 'context'."
    logging.getLogger(__name__).warning(text, name)

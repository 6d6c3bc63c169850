"""Convert between a simulation's own dict of fields and the arrays of its model."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from learners.inference.parameters import ParameterInputs, device_of
from learners.inference.rollout import input_frames
from workflow.data.contract import DataContract
from workflow.data.named_fields import NamedFields, Record
from workflow.data.windows.rollout import library_of
from workflow.data.windows.steps import INPUT, TARGET
from workflow.errors import DataError
from workflow.streams.array_frames import component_names

# The stages that leave the simulation's values and its grid as they are.
PLAIN_STAGES = {
    *(f"transforms.fields:{n}" for n in ("Assemble", "Channels", "Mask", "NextStep", "Parameters")),
    "transforms.fields:Patch",
    "transforms.tables:Table",
}


class Joined(NamedTuple):
    """The input (samples, channels, *grid), and the caller's own axes before or instead of it."""

    array: Any
    leading: tuple[int, ...]


class NamedCall:
    """Works on arrays or tensors.

    Attributes:
        state_channels: Those of the input that the model predicts.

    Raises:
        DataError: The model's arrays are not just its simulation's fields.
    """

    def __init__(
        self, about: Mapping[str, Any], contract: DataContract, parameters: ParameterInputs
    ) -> None:
        others = [s["use"] for s in about.get("transforms", ()) if s["use"] not in PLAIN_STAGES]
        is_described = contract.arrays.keys() >= {INPUT, TARGET} and contract.components
        if others or input_frames(about) > 1 or not is_described:
            why = f"comes from {others[0]}" if others else "is not one output of the simulation"
            raise DataError(
                f"The model takes the arrays {sorted(about['arrays'].keys() - {TARGET})} and not "
                f"fields by name, because its input {why}.{parameters.advice()} `examples` has "
                "samples of them."
            )
        inputs, targets = ([c.label for c in contract.channels([n])] for n in (INPUT, TARGET))
        self._inputs = NamedFields(contract, inputs[: len(inputs) - parameters.appended_to(INPUT)])
        self._targets = NamedFields(contract, targets)
        self._parameters = parameters.names
        self.state_channels = input_frames(about) * len(targets)

    def parameters(self, fields: Mapping[str, Any]) -> dict[str, Any]:
        """Return those among some fields that the model takes."""
        return {name: fields[name] for name in self._parameters if name in fields}

    def join(self, fields: Mapping[str, Any]) -> Joined:
        """Return the model's input in SI units. Entries that it does not need are ignored."""
        records = self._inputs.records
        if missing := [one.name for one in records if not _has(fields, one)]:
            raise DataError(f"The model needs the fields {missing}, got {sorted(fields)}.")
        parts = [self._channels(fields, record) for record in records]
        if device := device_of(*parts):
            parts = [torch.as_tensor(part, device=device) for part in parts]
        library = library_of(parts[0])
        shape = max((tuple(part.shape[1:]) for part in parts), key=len)
        if self._inputs.has_columns:  # a number holds for all rows
            parts = [_for_all_rows(part, shape) for part in parts]
        axes = 0 if self._inputs.has_columns else self._inputs.axes
        if any(part.shape[1:] != shape for part in parts) or len(shape) < axes:
            shapes = {one.name: tuple(p.shape[1:]) for one, p in zip(records, parts, strict=True)}
            raise DataError(f"The fields must have one shape of {axes or 1} axes, got {shapes}.")
        joined = library.concatenate(parts)
        if self._inputs.is_table:
            return Joined(joined.reshape(1, len(joined), -1), shape)
        leading, grid = shape[: len(shape) - axes], shape[len(shape) - axes :] or (1,)
        return Joined(joined.reshape(len(joined), -1, *grid).swapaxes(0, 1), leading)

    def split(self, output: Any, leading: Sequence[int], like: Mapping[str, Any]) -> dict[str, Any]:
        """Return an output (samples, ..., channels, *grid) in the forms of some fields."""
        steps = output.shape[1 : output.ndim - 1 - self._targets.axes]
        rows = output.shape[-1:] if self._targets.is_table else ()
        output = output.reshape(*(() if rows else leading), *output.shape[1:])
        fields: dict[str, Any] = {}
        for record, values in zip(
            self._targets.records, self._targets.split(output).values(), strict=True
        ):
            if rows:
                values = values.reshape((*steps, *leading, *values.shape[len(steps) + 1 :]))
            fields |= self._in_form_of(like, record, values)
        return fields

    def _channels(self, fields: Mapping[str, Any], record: Record) -> Any:
        """Return a record as (channels, ...)."""
        given = fields.get(record.name)
        if not record.components:
            values = _as_values(given)[None]
        elif given is None:
            values = _stacked([fields[f"{record.name}/{name}"] for name in record.components])
        elif isinstance(given, Mapping):
            values = _stacked([given[name] for name in record.components])
        else:
            values = self._by_position(given, record)
        if record.factors is None:
            return values
        factors = library_of(values).asarray(record.factors, device=values.device)
        return values * factors.reshape(-1, *[1] * (values.ndim - 1))

    def _by_position(self, given: Any, record: Record) -> Any:
        values = _stacked(given) if isinstance(given, tuple) else _as_values(given)
        axis = 0 if isinstance(given, tuple) else self._component_axis
        names = component_names(values.shape[axis]) if values.ndim >= -axis else []
        if not {*record.components} <= {*names} or len(names) != len(record.components):
            where = "last axis" if axis == -1 else "axis before the grid"
            raise DataError(
                f"'{record.name}' needs the {len(record.components)} components of the training, "
                f"as a dict, a tuple or its {where}. Got the shape {tuple(values.shape)}."
            )
        return library_of(values).moveaxis(values, axis, 0)

    @property
    def _component_axis(self) -> int:
        return -1 if self._inputs.has_columns else -1 - self._inputs.axes

    def _in_form_of(self, like: Mapping[str, Any], record: Record, values: Any) -> dict[str, Any]:
        given = like.get(record.name)
        is_flat = any(f"{record.name}/{name}" in like for name in record.components)
        if not record.components or not (is_flat or isinstance(given, Mapping | tuple)):
            return {record.name: values[()]}
        parts = [*library_of(values).moveaxis(values, self._component_axis, 0)]
        named = dict(zip(record.components, parts, strict=True))
        if is_flat:
            return {f"{record.name}/{name}": part for name, part in named.items()}
        return {record.name: named if isinstance(given, Mapping) else tuple(parts)}


def _has(fields: Mapping[str, Any], record: Record) -> bool:
    given = fields.get(record.name)
    if isinstance(given, Mapping):
        return bool(record.components) and given.keys() >= {*record.components}
    paths = [f"{record.name}/{name}" for name in record.components]
    return given is not None or (bool(paths) and fields.keys() >= {*paths})


def _as_values(given: Any) -> Any:
    """Masked cells become NaN."""
    if library_of(given) is not np:
        return given
    if np.ma.isMaskedArray(given):
        return np.ma.filled(given.astype(np.result_type(given, np.float32)), np.nan)
    return np.asarray(given)


def _stacked(parts: Sequence[Any]) -> Any:
    values = [*map(_as_values, parts)]
    return library_of(values[0]).stack(values)


def _for_all_rows(part: Any, shape: tuple[int, ...]) -> Any:
    if part.ndim > 1:
        return part
    return library_of(part).broadcast_to(part.reshape(-1, *[1] * len(shape)), (len(part), *shape))

"""Put parameters that are given by name where a model's `Parameters` transforms put them."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from workflow.contract import DataContract
from workflow.contract.ranges import RangeCheck
from workflow.errors import DataError
from workflow.windows.steps import TARGET

log = logging.getLogger(__name__)

PARAMETERS = "transforms.fields:Parameters"


class _Stage(NamedTuple):
    """One `Parameters` transform. `names` is None if an older export does not record them."""

    array: str
    appends: bool
    names: Sequence[str] | None
    time: bool


class ParameterInputs:
    """The parameters of a trained model, from the header of its export."""

    def __init__(self, about: Mapping[str, Any]) -> None:
        contract = DataContract.from_stored(about)
        every = contract.parameters if contract.components else None
        inputs = {*about.get("arrays", ())} - {about.get("model", {}).get("target", TARGET)}
        self._stages = [
            _Stage(
                spec["append_to"] or spec["name"],
                bool(spec["append_to"]),
                every if spec["names"] is None else spec["names"],
                spec["time"],
            )
            for spec in about.get("transforms", ())
            if spec["use"] == PARAMETERS and (spec["append_to"] or spec["name"]) in inputs
        ]
        self._labels = {n: [c.label for c in a.channels] for n, a in contract.arrays.items()}
        self._unused: set[str] = set()
        self.range_check = RangeCheck(contract)
        self.names = [name for stage in self._stages for name in stage.names or ()]
        self.takes_time = any(stage.time for stage in self._stages)
        self.vectors = {stage.array for stage in self._stages if not stage.appends}

    def complete(
        self, arrays: Mapping[str, Any], parameters: Mapping[str, Any], time_s: Any
    ) -> dict[str, Any]:
        """Add numbers or values (samples,) to the arrays. If any is a tensor, all results are."""
        self._check_names(parameters, time_s)
        self.range_check.check({n: v for n, v in parameters.items() if isinstance(v, int | float)})
        given = [*arrays.values(), *parameters.values(), time_s]
        device = next((value.device for value in given if isinstance(value, Tensor)), None)
        count = next((len(value) for value in given if np.ndim(value)), 1)
        tensors = {}
        for stage in self._stages:
            names = sorted(parameters) if stage.names is None else stage.names
            values = [(name, parameters[name]) for name in names]
            values += [("time_s", time_s)] * stage.time
            added = torch.stack([_column(*one, count, device) for one in values], dim=1)
            if stage.appends and stage.array not in tensors:
                if np.ndim(arrays.get(stage.array, 0)) < 2:
                    raise DataError(f"The model needs '{stage.array}' as (samples, channels, ...).")
                tensors[stage.array] = _tensor(arrays[stage.array], device)
            elif not stage.appends and stage.array in arrays:
                raise DataError(f"'{stage.array}' holds the parameters. Give either it or them.")
            tensors[stage.array] = _append(tensors[stage.array], added) if stage.appends else added
        if device is None:
            return {**arrays, **{name: tensor.numpy() for name, tensor in tensors.items()}}
        return {name: _tensor(array, device) for name, array in {**arrays, **tensors}.items()}

    def _check_names(self, given: Collection[str], time_s: Any) -> None:
        if missing := [name for name in self.names if name not in given]:
            raise DataError(f"The model needs the parameters {missing}, got {sorted(given)}.")
        if self.takes_time and time_s is None:
            raise DataError("The model takes the time, so it needs time_s.")
        unused = {*given} - {*self.names} - self._unused
        if unused and all(stage.names is not None for stage in self._stages):
            self._unused |= unused
            log.warning("The model does not take the parameters %s.", sorted(unused))

    def check(self, arrays: Mapping[str, Any], examples: Mapping[str, Any]) -> None:
        """Refuse complete inputs that lack the parameters, and warn of values out of range."""
        for name in {stage.array for stage in self._stages} & arrays.keys():
            array = arrays[name]
            shape = np.shape(array)
            wanted = np.shape(examples[name]) if name in examples else shape
            if len(shape) != len(wanted) or len(shape) < 2 or 0 in shape:
                continue  # the model refuses it
            if shape[1] != wanted[1]:
                raise DataError(
                    f"The model takes {wanted[1]} channels in '{name}', got {shape[1]}."
                    + self.advice()
                )
            self._check_range(self._labels.get(name, []), array)

    def _check_range(self, labels: Sequence[str], array: Any) -> None:
        """Warn of the last channels of an array, unless that would wait for a GPU."""
        if not isinstance(array, Tensor):
            array = np.asarray(array).real
        elif not array.is_cpu or torch.overrides.has_torch_function((array,)):  # as in an export
            return
        with suppress(RuntimeError):  # under `torch.func`, a tensor has no values
            for row in array[(..., *[0] * (array.ndim - 2))].tolist():
                self.range_check.check(dict(zip(labels[::-1], row[::-1], strict=False)))

    def advice(self) -> str:
        """Return a sentence on how to pass the parameters, or "" if the model takes none."""
        entries = ", ".join(f"{name!r}: ..." for name in self.names)
        keywords = [f"parameters={{{entries}}}"] * bool(entries) + ["time_s=..."] * self.takes_time
        if not keywords:
            return ""
        return f" That includes its parameters, which {' and '.join(keywords)} would add."


def _tensor(values: Any, device: torch.device | None) -> Tensor:
    if not isinstance(values, Tensor):
        exact = np.complex128 if np.iscomplexobj(values) else np.float64
        values = torch.from_numpy(np.ma.filled(np.ma.array(values, exact, copy=True), np.nan))
    return torch.as_tensor(values, device=device)


def _column(name: str, values: Any, count: int, device: torch.device | None) -> Tensor:
    column = _tensor(values, device).double()
    if column.shape not in ((), (1,), (count,)):
        raise DataError(
            f"'{name}' must be a number, or one for each of the {count} sample(s), got shape "
            f"{tuple(column.shape)}."
        )
    return column.expand(count)


def _append(array: Tensor, values: Tensor) -> Tensor:
    """Append values (samples, n) to an array (samples, channels, *grid) as constant channels."""
    grid = array.shape[2:]
    constants = values.reshape(*values.shape, *[1] * len(grid)).expand(*values.shape, *grid)
    return torch.cat([array, constants], dim=1)

"""Put parameters that are given by name where a model's `Parameters` transforms put them."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from learners.inference.fill_values import as_tensor
from workflow.data.contract import DataContract
from workflow.data.contract.ranges import RangeCheck
from workflow.data.windows.steps import TARGET
from workflow.errors import DataError

log = logging.getLogger(__name__)

PARAMETERS = "transforms.fields:Parameters"

Named = Mapping[str, Any] | None  # parameters by name; anything with `keys`, as a pandas row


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
        self._arrays = {*about.get("arrays", ())}
        self._unused: set[str] = set()
        self._since = f" since {contract.date}" if contract.date else ""
        self.range_check = RangeCheck(contract)
        self.names = [name for stage in self._stages for name in stage.names or ()]
        self.takes_time = any(stage.time for stage in self._stages)
        self.vectors = {stage.array for stage in self._stages if not stage.appends}

    def by_name(
        self, names: Sequence[str], inputs: Sequence[Any], parameters: Named, time_s: Any
    ) -> dict[str, Any]:
        """Return the positional arguments of a call by the `names` of the model's inputs."""
        advice = self.advice()
        if parameters is not None or time_s is not None:
            names, advice = [name for name in names if name not in self.vectors], ""
        if len(inputs) != len(names):
            raise DataError(f"The model takes the arrays {list(names)}, got {len(inputs)}.{advice}")
        return dict(zip(names, inputs, strict=True))

    def added_to(self, arrays: Any, parameters: Named, time_s: Any) -> Any:
        """Add any parameters to the arrays, among which they may also be given."""
        given = as_dict(parameters)
        if not isinstance(arrays, Mapping):
            if not (isinstance(arrays, list) and (given or time_s is not None)):
                return arrays
            raise DataError("A model with 'collate' takes its parameters in each sample's arrays.")
        names = {*self.names} - self._arrays
        named = {name: arrays[name] for name in names & arrays.keys()} | given
        if not named and parameters is None and time_s is None:
            return arrays
        others = {name: array for name, array in arrays.items() if name not in names}
        return self.complete(others, named, time_s)

    def appended_to(self, array: str) -> int:
        """Return how many of an array's last channels hold parameters."""
        stages = (stage for stage in self._stages if stage.appends and stage.array == array)
        return sum(len(stage.names or ()) + stage.time for stage in stages)

    def takes(self, name: str) -> bool:
        """Return whether the model takes a parameter, or might."""
        return name in self.names or any(stage.names is None for stage in self._stages)

    def complete(
        self, arrays: Mapping[str, Any], parameters: Mapping[str, Any], time_s: Any
    ) -> dict[str, Any]:
        """Add numbers or values (samples,) to the arrays. If any is a tensor, all results are."""
        self._check_names(parameters, time_s)
        self.range_check.check({n: v for n, v in parameters.items() if isinstance(v, int | float)})
        given = [*arrays.values(), *parameters.values(), time_s]
        device = device_of(*given)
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
            raise DataError(f"The model takes the time{self._since}, so it needs time_s.")
        unused = {*given} - {*self.names} - self._unused
        if unused and all(stage.names is not None for stage in self._stages):
            self._unused |= unused
            log.warning("The model does not take the parameters %s.", sorted(unused))

    def require_channels(
        self, name: str, shape: Sequence[int], known: Sequence[int] | None
    ) -> None:
        """Raise DataError if a sample of an array lacks the channels of its parameters."""
        has_parameters = any(stage.array == name for stage in self._stages)
        if has_parameters and known and shape and shape[0] != known[0]:
            raise DataError(
                f"The model takes {known[0]} channels in '{name}', got {shape[0]}.{self.advice()}"
            )

    def check_ranges(self, tensors: Mapping[str, Tensor]) -> None:
        """Warn of values out of range in the last channels of complete inputs."""
        for name in {stage.array for stage in self._stages} & tensors.keys():
            tensor, labels = tensors[name], self._labels.get(name, [])
            if tensor.ndim > 1 and tensor.numel():
                first_cell: Any = (..., *[0] * (tensor.ndim - 2))
                for row in tensor[first_cell].tolist():
                    self.range_check.check(dict(zip(labels[::-1], row[::-1], strict=False)))

    def advice(self) -> str:
        """Return a sentence on how to pass the parameters, or "" if the model takes none."""
        entries = ", ".join(f"{name!r}: ..." for name in self.names)
        keywords = [f"parameters={{{entries}}}"] * bool(entries) + ["time_s=..."] * self.takes_time
        if not keywords:
            return ""
        return f" That includes its parameters, which {' and '.join(keywords)} would add."


def as_dict(parameters: Named) -> dict[str, Any]:
    """Return parameters as a dict; raise DataError if they have no names."""
    if parameters is not None and not hasattr(parameters, "keys"):
        raise DataError(f"`parameters` must map names to values, got {type(parameters).__name__}.")
    return {} if parameters is None else dict(parameters)


def device_of(*values: Any) -> torch.device | None:
    """Return that of the first tensor, or None if there is no tensor."""
    return next((value.device for value in values if isinstance(value, Tensor)), None)


def _tensor(values: Any, device: torch.device | None) -> Tensor:
    return as_tensor(values).to(device)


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

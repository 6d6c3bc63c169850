"""A model and its normalisation as one differentiable module, which the exports also trace."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor, nn

from learners.inference.function import PhysicalFunction, Results, Tensors
from learners.inference.methods import NOISE, Output, call_methods, choose_methods
from learners.inference.normalisation import TensorScaler
from learners.inference.parameters import Named, as_dict, device_of
from learners.inference.trained import TrainedModel
from learners.networks import infer
from workflow.data.abilities import ragged
from workflow.data.abilities.context_arrays import context_of
from workflow.data.abilities.model_abilities import ModelAttributes
from workflow.data.types import Array
from workflow.errors import DataError

Batch = Mapping[str, Array]  # (samples, ...), not normalised


class LoadedModel(TrainedModel, Protocol):
    """The methods of a `Surrogate` that its module needs."""

    @property
    def function(self) -> PhysicalFunction: ...

    def seeded(self, seed: int | None) -> AbstractContextManager[None]: ...

    def losses(self, arrays: Mapping[str, Array]) -> dict[str, float]: ...


class PhysicalModule(nn.Module):
    """Calls a model's `PhysicalFunction` with torch operations only.

    Args:
        surrogate: The model. Its network is shared.
        methods: Those to call; see `learners.inference.methods`.
        inputs: The arrays that `forward` takes, in order.

    Attributes:
        network: The network, in normalised units.
        inputs: As given.
    """

    def __init__(
        self, surrogate: LoadedModel, methods: Sequence[str], inputs: Sequence[str]
    ) -> None:
        super().__init__()
        self.network = surrogate.network
        self.inputs = list(inputs)
        self.scaler = TensorScaler(surrogate)
        self._surrogate = surrogate
        self._function = surrogate.function
        self._methods = methods
        self.training = self.network.training

    def forward(self, *inputs: Tensor, parameters: Named = None, time_s: Any = None) -> Any:
        """Map tensors (samples, ...) to the result, or to a tuple if there are several."""
        if not torch.compiler.is_compiling() and torch._C._is_tracing():
            results = self.unchecked(dict(zip(self.inputs, inputs, strict=True)))
        else:
            arrays = self._function.parameters.by_name(self.inputs, inputs, parameters, time_s)
            results = self.compute(arrays, parameters, time_s)
        first, *others = results.values()
        return (first, *others) if others else first

    def compute(self, arrays: Any, parameters: Named = None, time_s: Any = None) -> Results:
        """Check inputs by name, and return the results on the device of the first tensor."""
        home = device_of(*arrays.values(), *as_dict(parameters).values(), time_s)
        is_compiled = torch.compiler.is_compiling() and parameters is None and time_s is None
        tensors = arrays if is_compiled else self._function.admit(arrays, parameters, time_s)
        device = next(self.network.parameters()).device
        moved = {name: tensors[name].to(device).contiguous() for name in self.inputs}
        for name, tensor in moved.items():
            self.scaler.check(name, tensor)
        return {key: y.to(home) for key, y in self.unchecked(moved).items()}

    def unchecked(self, inputs: Tensors) -> Results:
        """Return the results of complete inputs on the network's device."""
        return self._function(inputs, partial(self._function.scaled, self.scaler, self.call_model))

    def call_model(self, tensors: Tensors) -> Results:
        """Return the normalised results."""
        return call_methods(self._function.model, self.network, tensors, self._methods)

    def warm_up(self, batch: Batch) -> None:
        """Make all scalings, so that a trace finds them."""
        device = self._surrogate.device
        infer(partial(self.unchecked, {n: torch.tensor(batch[n]).to(device) for n in self.inputs}))

    @contextmanager
    def symbolic_lengths(self) -> Iterator[None]:
        """Let `len(tensor)` in the model's code be traced. The built-in makes it a constant."""

        def length(value: Any) -> Any:
            return value.shape[0] if isinstance(value, Tensor) else len(value)

        classes = [type(self._surrogate.model), *map(type, self.network.modules())]
        with ExitStack() as stack:
            for name in {base.__module__ for cls in classes for base in cls.__mro__}:
                scope = getattr(sys.modules.get(name), "__dict__", {})
                if name.partition(".")[0] != "torch" and "len" not in scope:
                    scope["len"] = length
                    stack.callback(scope.pop, "len")
            yield


def as_module(surrogate: LoadedModel, batch: Batch | None = None) -> PhysicalModule:
    """Return `Surrogate.module`. `batch` takes the place of the surrogate's examples.

    Raises:
        DataError: The model has no deterministic method, or its arguments are not tensors.
    """
    model = surrogate.model
    methods = choose_methods(model, None)
    if ragged.collates(model) or methods in ([], ["draw"]):
        raise DataError(
            f"{type(model).__name__} is not a function of stacked tensors: it has 'collate', or no "
            "'predict'. Use its `network` with `tensors` and `array`."
        )
    batch = batch or {name: array[:2] for name, array in surrogate.examples.items() if len(array)}
    attributes = ModelAttributes(model)
    inputs: Sequence[str] | None = attributes.inputs if methods == ["predict"] else None
    if inputs is None and batch:
        with surrogate.seeded(0):
            inputs = needed_inputs(surrogate, methods, batch)
    elif inputs is None:
        inputs = [name for name in model.needs() if name != attributes.target]
    module = PhysicalModule(surrogate, methods, inputs)
    if batch:
        with surrogate.seeded(0):
            module.warm_up(batch)
    return module


def needed_inputs(surrogate: LoadedModel, methods: Sequence[str], batch: Batch) -> list[str]:
    """Return the arrays of a batch that the results depend on."""

    def run(names: Sequence[str]) -> dict[Output, Array]:
        with surrogate.seeded(0):
            return run_torch(surrogate, methods, {name: batch[name] for name in names})

    inputs = list(batch)
    results = run(inputs)
    for name in batch:
        fewer = [other for other in inputs if other != name]
        try:
            if are_same(run(fewer), results):
                inputs = fewer
        except Exception:  # the model needs this array, however it says so
            continue
    return inputs


def are_same(a: Mapping[Output, Array], b: Mapping[Output, Array]) -> bool:
    return a.keys() == b.keys() and all(np.array_equal(a[k], b[k], equal_nan=True) for k in a)


def run_torch(surrogate: LoadedModel, methods: Sequence[str], batch: Batch) -> dict[Output, Array]:
    """Return the results of some methods in the units of the samples; with none, run the loss."""
    if not methods:
        surrogate.losses(batch)
        return {}
    return surrogate.function.on_arrays(needed_arrays(surrogate, batch), methods, batch.get(NOISE))


def needed_arrays(surrogate: LoadedModel, batch: Batch) -> Batch:
    needed = {name: batch[name] for name in surrogate.model.needs() if name in batch}
    return needed | context_of(batch)

"""A model and its normalisation as one differentiable module, which the exports also trace."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from learners.data.inputs import field_names
from learners.deploy.encodings import describe_layer
from learners.deploy.measurement import Batch, run_torch
from learners.deploy.methods import NOISE, Output, call_methods, choose_methods
from learners.deploy.normalisation import Scaling
from learners.inference.fill_values import tensor_without_fills
from learners.inference.rollout import input_frames
from learners.networks import infer
from learners.surrogate import Named, Surrogate
from workflow.abilities import ragged
from workflow.abilities.model_abilities import ModelAttributes
from workflow.errors import ConfigError, DataError
from workflow.types import Array
from workflow.windows.steps import INPUT, TARGET


class PhysicalModule(nn.Module):
    """Normalises its arguments, calls a model's methods, and restores the units of the results.

    Args:
        surrogate: The model. Its network is shared.
        methods: Those to call; see `learners.deploy.methods`.
        inputs: The arrays that `forward` takes, in order.

    Attributes:
        network: The network, in normalised units.
        inputs: As given.
    """

    def __init__(self, surrogate: Surrogate, methods: Sequence[str], inputs: Sequence[str]) -> None:
        super().__init__()
        self.network = surrogate.network
        self.inputs = list(inputs)
        self.scalings = nn.ModuleList()  # each is made when the shape of its array is first seen
        self._scaled: dict[tuple[str, int], int] = {}  # their indices, by array and number of axes
        self._surrogate = surrogate
        self._methods = methods
        self._masked = field_names(surrogate.model) if surrogate.masks else set()
        self._history = input_frames(surrogate.about) if surrogate.masks else 0
        self.training = self.network.training

    def forward(self, *inputs: Tensor, parameters: Named = None, time_s: Any = None) -> Any:
        """Map tensors (samples, ...) to the result, or to a tuple if there are several."""
        if torch.jit.is_tracing():  # type: ignore[attr-defined, no-untyped-call]
            results = self._results(inputs)
        else:
            if parameters or time_s is not None or not torch.compiler.is_compiling():
                arrays = self._surrogate.by_name(self.inputs, inputs, parameters, time_s)
                inputs = tuple(torch.as_tensor(arrays[name]) for name in self.inputs)
            device = next(self.network.parameters()).device
            moved = [x.to(device).contiguous() for x in inputs]
            self._check(moved)
            results = [y.to(inputs[0].device) for y in self._results(moved)]
        return results[0] if len(results) == 1 else tuple(results)

    def _results(self, inputs: Sequence[Tensor]) -> list[Tensor]:
        about = self._surrogate.about
        fills = self._surrogate.contract.fill_values
        tensors, masks = self.normalised([tensor_without_fills(x, fills, about) for x in inputs])
        return self.in_units(self.call_model(tensors), masks)

    def _check(self, inputs: Sequence[Tensor]) -> None:
        for name, tensor in zip(self.inputs, inputs, strict=True):
            example = self._surrogate.examples.get(name)
            if example is not None and tensor.ndim != example.ndim:
                raise DataError(
                    f"surrogate: '{name}' must have a leading axis of samples, as in "
                    f"{(1, *example.shape[1:])}, got {tuple(tensor.shape)}."
                )
            if self._has_scale(name):  # the normaliser refuses another number of channels
                self._scaling(name, tensor).check(tensor)

    def normalised(self, inputs: Sequence[Tensor]) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
        """Return the network's inputs, and which of their cells were invalid."""
        tensors = {}
        masks = {}
        for name, x in zip(self.inputs, inputs, strict=True):
            x = self._scaling(name, x).normalise(x) if self._has_scale(name) else x.float()
            if name in self._masked:
                masks[name] = x.isnan()
                x = x.masked_fill(masks[name], 0)
            tensors[name] = x
        return tensors, masks

    def call_model(self, tensors: Mapping[str, Tensor]) -> dict[Output, Tensor]:
        """Return the normalised results."""
        return call_methods(self._surrogate.model, self.network, tensors, self._methods)

    def in_units(
        self, outputs: Mapping[Output, Tensor], masks: Mapping[str, Tensor]
    ) -> list[Tensor]:
        """Convert results. A field is NaN where its latest input frame is invalid."""
        results = []
        for (_, name), y in outputs.items():
            if self._has_scale(name):
                y = self._scaling(name, y, is_normalised=True).denormalise(y)
            if name == TARGET and self._history:
                end = self._history * y.shape[1]
                y = y.masked_fill(masks[INPUT][:, end - y.shape[1] : end], math.nan)
            results.append(y)
        return results

    def warm_up(self, batch: Batch) -> None:
        """Make all scalings, so that a trace finds them."""
        device = next(self.network.parameters()).device
        tensors, masks = self.normalised([torch.tensor(batch[n]).to(device) for n in self.inputs])
        self.in_units(infer(partial(self.call_model, tensors)), masks)

    def _has_scale(self, name: str) -> bool:
        surrogate = self._surrogate
        is_own_noise = name == NOISE and name not in surrogate.model.needs()
        return bool(name) and surrogate.normaliser is not None and not is_own_noise

    def _scaling(self, name: str, tensor: Tensor, *, is_normalised: bool = False) -> Scaling:
        key = name, tensor.ndim
        if key not in self._scaled:
            if is_normalised:
                example = self._surrogate.array(name, tensor)
            else:
                example = tensor.detach().cpu().numpy()
            self.scalings.append(Scaling(self._surrogate, name, example).to(tensor.device))
            self._scaled[key] = len(self.scalings) - 1
        scaling = self.scalings[self._scaled[key]]
        assert isinstance(scaling, Scaling)
        return scaling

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


def as_module(surrogate: Surrogate, batch: Batch | None = None) -> PhysicalModule:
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
    batch = batch or {name: array[:2] for name, array in surrogate.examples.items()}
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


def needed_inputs(surrogate: Surrogate, methods: Sequence[str], batch: Batch) -> list[str]:
    """Return the arrays of a batch that the results depend on."""

    def run(names: Sequence[str]) -> dict[Output, Array]:
        with surrogate.seeded(0):
            return run_torch(surrogate, methods, {name: batch[name] for name in names})

    inputs = list(batch)
    results = run(inputs)
    for name in batch:
        fewer = [other for other in inputs if other != name]
        try:
            if _same(run(fewer), results):
                inputs = fewer
        except Exception:  # the model needs this array, however it says so
            continue
    return inputs


def repeatable_outputs(
    surrogate: Surrogate, methods: Sequence[str], batch: Batch, kind: str
) -> list[Output]:
    """Return what methods compute. Raise ConfigError if a second call gives other values."""
    run = partial(run_torch, surrogate, methods, batch)
    if _same(results := run(), run()):
        return list(results)
    seen: list[tuple[str, bytes]] = []

    def note(path: str, _: nn.Module, __: Any, output: Any) -> None:
        if isinstance(output, Tensor):
            seen.append((path, output.detach().numpy().tobytes()))

    with ExitStack() as stack:
        for path, module in surrogate.network.named_modules():
            stack.enter_context(module.register_forward_hook(partial(note, path)))
        run()
        calls = len(seen)
        run()
    path = next((a[0] for a, b in zip(seen, seen[calls:], strict=False) if a != b), "")
    raise ConfigError(
        f"Cannot export {describe_layer(surrogate.network, path)} to {kind}: it is random in eval "
        "mode, or keeps state between calls. Use --format safetensors."
    )


def output_names(outputs: Sequence[Output], inputs: Sequence[str]) -> dict[str, Output]:
    """Return the results by their names in an exported file."""
    named: dict[str, Output] = {}
    for method, array in outputs:
        name = {"reconstruct": "reconstruction", "encode": "latent"}.get(method, array)
        taken = name in inputs or name in named
        named[f"predicted_{name}" if taken else name] = (method, array)
    return named


def _same(a: Mapping[Output, Array], b: Mapping[Output, Array]) -> bool:
    return a.keys() == b.keys() and all(np.array_equal(a[k], b[k], equal_nan=True) for k in a)

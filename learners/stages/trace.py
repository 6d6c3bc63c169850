"""Record a forward pass as a list of torch calls, without computing it or holding any weights.

Replaying the calls runs the same kernels, with the same random draws, as the model's own code. A
trace is valid for one set of input shapes.
"""

from __future__ import annotations

import copy
import random
import re
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import zip_longest
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from torch import Tensor, nn
from torch._subclasses import fake_tensor
from torch.autograd.function import BackwardCFunction
from torch.overrides import TorchFunctionMode

from learners.state.buffers import dense_buffers
from workflow.errors import BillowError, ConfigError
from workflow.system.tracebacks import describe_error

Forward = Callable[[nn.Module, Mapping[str, Tensor], torch.Generator], Mapping[str, Tensor]]

READS_VALUES = "its control flow or shapes depend on the values of a tensor"
CHANGES_CONSTANT = "it changes a tensor in place that is neither a buffer nor made by a torch call"
IN_PLACE = re.compile(r".*[^_]_|__setitem__|__i(add|sub|mul|truediv|pow|and|or)__")
# These take only a type or shape from their second, and from their first, argument.
CONVERTS, CREATES = re.compile(r"to|\w+_as"), re.compile(r"new_(?!tensor)\w+|\w+_like")
UNSUPPORTED = {
    **dict.fromkeys(("grad", "backward"), "it takes derivatives in the forward pass"),
    **dict.fromkeys(("numpy", "__array__"), "it converts a tensor to a NumPy array"),
    "register_hook": "it registers a backward hook",
    "__set__": "it assigns to an attribute of a tensor, such as .data",
}


def refusal(layer: str, why: str) -> ConfigError:
    """Return the error for a layer that prevents a split."""
    return ConfigError(f"learners.stages: {layer} cannot be split into stages: {why}.")


@dataclass(eq=False, kw_only=True)
class Value:
    """A tensor of a trace."""

    number: int
    shape: tuple[int, ...]
    storage: int  # equal for views of the same memory
    kind: str = "result"  # or "input", "parameter", "buffer"
    name: str = ""  # unless it is a result
    from_input: bool = False
    requires_grad: bool = False
    calls: list[int] = field(default_factory=list)  # that create or use it, in order


@dataclass(frozen=True, kw_only=True)
class Call:
    """A torch function whose tensor arguments are `Value`s."""

    function: Callable[..., Any]
    arguments: tuple[Any, Any]  # positional and keyword
    reads: list[Value]
    results: list[Value]
    grad: bool
    autocast: tuple[str, torch.dtype] | None

    def run(self, tensors: dict[Value, Tensor], generator: torch.Generator) -> None:
        """Call the function on `tensors`, and add its results to them."""

        def actual(x: Any) -> Any:
            return tensors[x] if isinstance(x, Value) else generator if x is torch.Generator else x

        args, kwargs = _map(actual, self.arguments)
        with ExitStack() as modes:
            if not self.grad:
                modes.enter_context(torch.no_grad())
            if self.autocast:
                modes.enter_context(torch.autocast(*self.autocast))
            results = _tensors(self.function(*args, **kwargs))
        tensors.update(zip(self.results, results, strict=True))


@dataclass
class Trace:
    """A recorded forward pass."""

    calls: list[Call] = field(default_factory=list)
    values: list[Value] = field(default_factory=list)
    outputs: dict[str, Value] = field(default_factory=dict)
    starts: dict[str, int] = field(default_factory=dict)  # first call of each layer or parameter
    modified: dict[int, int] = field(default_factory=dict)  # last in-place call, by storage


def weights_of(network: nn.Module) -> dict[str, Tensor]:
    """Return the parameters and buffers by name."""
    return {**dict(network.named_parameters()), **dense_buffers(network)}


def without_weights(network: nn.Module, mode: Any = None, device: Any = "meta") -> nn.Module:
    """Copy a network with weights that take no memory: meta tensors, or those of a fake `mode`."""
    memo: dict[int, Any] = {
        id(value): torch.empty(0)  # computed attributes, such as that of weight_norm
        for module in network.modules()
        for value in vars(module).values()
        if isinstance(value, Tensor) and not value.is_leaf
    }
    with mode or ExitStack():
        for t in weights_of(network).values():
            empty = torch.empty_strided(t.shape, t.stride(), dtype=t.dtype, device=device)
            is_parameter = isinstance(t, nn.Parameter)
            memo[id(t)] = nn.Parameter(empty, t.requires_grad) if is_parameter else empty
    return copy.deepcopy(network, memo)


def record(forward: Forward, network: nn.Module, inputs: Mapping[str, Tensor]) -> Trace:
    """Trace `forward(network, inputs, generator)`. Only the shapes of the tensors are used.

    Raises:
        ConfigError: A replay would differ from the model. The message names the layer.
    """
    mode = fake_tensor.FakeTensorMode(allow_non_fake_inputs=True)
    device = next(iter(inputs.values())).device
    network = without_weights(network, mode, device)
    recorder = _Recorder(network, mode, device.type)
    with mode:
        fakes = {name: torch.empty(t.shape, device=device) for name, t in inputs.items()}
    try:
        with (
            patch.object(torch.distributions.Distribution, "_validate_args", False),
            patch.object(torch, "initial_seed", recorder.generator.initial_seed),
        ):
            return recorder.run(partial(forward, network, fakes, recorder.generator), fakes)
    except BillowError:
        raise
    except (fake_tensor.DataDependentOutputException, fake_tensor.DynamicOutputShapeException) as e:
        _, *lines = describe_error(e).split("\n")
        raise ConfigError("\n".join([str(recorder.refusal(READS_VALUES)), *lines])) from e
    except Exception as e:  # users' code can raise anything
        raise recorder.refusal(f"tracing it failed with {describe_error(e)}") from e


class _Generator(torch.Generator):
    def initial_seed(self) -> int:
        raise RuntimeError("it reads the seed, which differs in each micro-batch")


class _Recorder(TorchFunctionMode):
    def __init__(self, network: nn.Module, mode: Any, device_type: str) -> None:
        self.generator, self._mode = _Generator(), mode
        self._network, self._device_type = network, device_type
        self._trace, self._layers = Trace(), [""]
        self._seen: dict[int, tuple[Tensor, Value, str]] = {}  # by id, with the layer that made it
        self._constants: set[int] = set()  # storages
        self._effects: list[tuple[str, str]] = []  # layer and name of calls on data or on buffers
        self._expired: set[Value] = set()
        self._random = _foreign_random_state()

    def refusal(self, why: str, layer: str | None = None) -> ConfigError:
        name = self._layers[-1] if layer is None else layer
        kind = type(self._network.get_submodule(name)).__name__
        return refusal(f"layer '{name}' ({kind})" if name else f"{kind} or its loss", why)

    def run(self, forward: Callable[[], Mapping[str, Tensor]], inputs: Mapping[str, Any]) -> Trace:
        trace, weights = self._trace, weights_of(self._network)
        for name, tensor in inputs.items():
            self._add(tensor, kind="input", name=name, from_input=True)
        for name, tensor in weights.items():
            kind = "parameter" if isinstance(tensor, nn.Parameter) else "buffer"
            self._add(tensor, kind=kind, name=name)
        for name, module in self._network.named_modules():
            module.register_forward_pre_hook(partial(self._enter, name), prepend=True)
            module.register_forward_hook(self._leave)
        with self:
            outputs = forward()
        self._check_random()
        trace.outputs = {name: self._value(tensor) for name, tensor in outputs.items()}
        for value in trace.outputs.values():
            value.calls.append(len(trace.calls))
        for name, tensor in weights_of(self._network).items():
            if weights.get(name, tensor) is not tensor:
                why = f"it replaces '{name}'. Update the buffer in place, with copy_"
                raise self.refusal(why, name.rpartition(".")[0])
        self._check_repeatable(forward)
        return trace

    def _check_repeatable(self, forward: Callable[[], Any]) -> None:
        """Refuse a second pass that differs from the first in more than filling caches."""
        before, first = self._attributes(), self._effects
        self._trace, self._effects = Trace(), []
        self._seen = {i: (t, replace(v, calls=[]), by) for i, (t, v, by) in self._seen.items()}
        self._expired = {v for _, v, _ in self._seen.values() if v.from_input and not v.name}
        with self:
            forward()
        for layer, name, _ in sorted(self._attributes() - before):
            raise self.refusal(f"each call changes its attribute '{name}'. Use a buffer", layer)
        for one, other in zip_longest(first, self._effects):
            if one != other:
                raise self.refusal("its first call differs from later ones", (one or other)[0])

    def _attributes(self) -> set[tuple[str, str, str]]:
        return {
            (layer, name, repr(value))
            for layer, module in self._network.named_modules()
            for name, value in vars(module).items()
            if isinstance(value, int | float)
        }

    def _enter(self, name: str, *_: Any) -> None:
        self._check_random()
        self._layers.append(name)
        self._start(name)

    def _leave(self, *_: Any) -> None:
        self._check_random()
        self._layers.pop()

    def _start(self, name: str) -> None:
        if name:
            self._start(name.rpartition(".")[0])  # containers, such as ModuleList, are not called
            self._trace.starts.setdefault(name, len(self._trace.calls))

    def _check_random(self) -> None:
        if _foreign_random_state() != self._random:
            raise self.refusal("it draws random numbers without torch")

    def _add(self, tensor: Tensor, **fields: Any) -> Value:
        if id(tensor) not in self._seen:
            number, storage = len(self._seen), tensor.untyped_storage()._cdata
            value = Value(number=number, shape=tuple(tensor.shape), storage=storage, **fields)
            self._seen[id(tensor)] = tensor, value, self._layers[-1]
            self._trace.values.append(value)
        value = self._seen[id(tensor)][1]
        value.requires_grad |= tensor.requires_grad
        return value

    def _value(self, x: Any) -> Any:
        """Return what stands for an argument in the trace. Other real tensors are constants."""
        if isinstance(x, torch.Generator):
            if x is not self.generator:
                raise self.refusal("it has its own torch.Generator")
            return torch.Generator
        if not isinstance(x, fake_tensor.FakeTensor):
            return x
        seen = self._seen.get(id(x))
        if BackwardCFunction in (kind := type(x.grad_fn)).__mro__:
            why = f"it uses the custom autograd function {kind.__name__.removesuffix('Backward')}"
            raise self.refusal(why, seen[2] if seen else None)
        if seen and seen[1] in self._expired:
            raise self.refusal("it keeps a tensor from the previous batch. Use a buffer")
        if seen is None:
            raise self.refusal("it uses a tensor that was computed outside torch's Python API")
        return self._add(x)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = getattr(func, "__name__", ""), kwargs or {}
        if name in UNSUPPORTED:
            raise self.refusal(UNSUPPORTED[name])
        given = [t for t in _tensors((args, kwargs)) if id(t) in self._seen]
        versions, arguments = [t._version for t in given], _map(self._value, (args, kwargs))
        written = kwargs.get("out", args[:1] if IN_PLACE.fullmatch(name) else ())
        if any(id(t) not in self._seen for t in _tensors(written)):
            raise self.refusal(CHANGES_CONSTANT)
        with self._mode:
            result = func(*args, **kwargs)
        changed = [t._version != version for t, version in zip(given, versions, strict=True)]
        if not (_tensors(result) or any(changed)):
            return result  # a shape, for example
        trace, reads = self._trace, [self._add(t) for t in given]
        for value, modified in zip(reads, changed, strict=True):
            if modified or (value.kind == "buffer" and name in ("batch_norm", "instance_norm")):
                if value.storage in self._constants:
                    raise self.refusal(CHANGES_CONSTANT)
                trace.modified[value.storage] = len(trace.calls)
                if any(v.kind == "parameter" and v.storage == value.storage for v in trace.values):
                    raise self.refusal("it changes a parameter in the forward pass")
            if value.kind == "parameter":
                self._start(value.name)
        data = [t for t in given if t is args[0]] if CONVERTS.fullmatch(name) else given
        from_input = not CREATES.fullmatch(name) and any(self._add(t).from_input for t in data)
        targets = [value for value, modified in zip(reads, changed, strict=True) if modified]
        for value in targets:
            value.from_input |= from_input and value.kind == "result"
        if from_input or any(value.kind == "buffer" for value in targets):
            self._effects.append((self._layers[-1], name))
        results = [self._add(t, from_input=from_input) for t in _tensors(result)]
        if not reads and _tensors(args):  # the results may be views of a constant
            self._constants |= {value.storage for value in results if name != "clone"}
        for value in {*reads, *results}:
            value.calls.append(len(trace.calls))
        autocast = self._device_type, torch.get_autocast_dtype(self._device_type)
        trace.calls.append(
            Call(
                function=func,
                arguments=arguments,
                reads=reads,
                results=results,
                grad=torch.is_grad_enabled(),
                autocast=autocast if torch.is_autocast_enabled(self._device_type) else None,
            )
        )
        return result


def _foreign_random_state() -> Any:
    legacy: Any = np.random.get_state()
    return random.getstate(), legacy[1].tobytes(), legacy[2:]


def _map(function: Callable[[Any], Any], x: Any) -> Any:
    if isinstance(x, dict):
        return {key: _map(function, item) for key, item in x.items()}
    if isinstance(x, slice):
        return slice(*_map(function, (x.start, x.stop, x.step)))
    if isinstance(x, list | tuple) and not isinstance(x, torch.Size):
        items = [_map(function, item) for item in x]
        return items if isinstance(x, list) else tuple(items)
    return function(x)


def _tensors(x: Any) -> list[Tensor]:
    leaves: list[Any] = []
    _map(leaves.append, x)
    return [leaf for leaf in leaves if isinstance(leaf, Tensor)]

"""Capture a model and its normalisation as an ONNX graph, and check the graph against torch."""

from __future__ import annotations

import io
import logging
import math
import re
import sys
import traceback
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, redirect_stderr
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import onnx
import torch
from onnxscript import opset18
from torch import Tensor, nn
from torch.fx.experimental.symbolic_shapes import is_concrete_int

from learners.data.inputs import field_names
from learners.deploy.complex_ops import real_arithmetic
from learners.deploy.encodings import describe_layer
from learners.deploy.measurement import Runner, run_torch
from learners.deploy.methods import NOISE, Output, call_methods
from learners.deploy.nearest import ExactNearest
from learners.deploy.normalisation import Scaling
from learners.deploy.onnx_file import open_session
from learners.deploy.onnx_kernels import prune
from learners.inference.rollout import input_frames
from learners.state.snapshots import WEIGHTS
from learners.surrogate import Surrogate
from workflow.errors import ConfigError
from workflow.plugins import shorten
from workflow.types import Array

OPSET = 20
TOLERANCE = 1e-3  # rms difference of a sample from torch, relative to the normalised outputs
CHECKED_SAMPLES, MAX_BOUND = 11, 1024
CHECKED_SIZES = (8, 15, 16, 27, 32, 50, 64, 100, 128, 256)  # of a free axis, if torch accepts them
MAX_CHECKED_VALUES = 2**18  # of one sample at those sizes
NAMES = {"reconstruct": "reconstruction", "encode": "latent"}
op: Any = opset18


@dataclass(frozen=True)
class Graph:
    """An ONNX model, the sample shapes of its inputs (None: any size) and its outputs, by name."""

    model: onnx.ModelProto
    inputs: dict[str, list[int | None]]
    outputs: dict[str, Output]

    def runner(self, content: bytes | None = None) -> Runner:
        """Load this graph, or a file made from it, into onnxruntime."""
        session = open_session(content or self.model.SerializeToString())

        def run(batch: Mapping[str, Array]) -> dict[Output, Array]:
            results = session.run(None, {name: batch[name] for name in self.inputs})
            return dict(zip(self.outputs.values(), results, strict=True))

        return run


def capture(
    surrogate: Surrogate,
    methods: Sequence[str],
    samples: Mapping[str, Array],
    *,
    any_grid: bool = False,
) -> Graph:
    """Return the checked float32 graph of some methods, for any number of samples.

    With `any_grid`, inputs of undeclared shape are (samples, channels, *grid) with a free grid.

    Raises:
        ConfigError: A layer cannot be exported, or the graph does not agree with torch.
    """
    batch = {name: values.take(range(5), axis=0, mode="wrap") for name, values in samples.items()}
    function = _Function(surrogate, methods, batch, any_grid)
    needs, dynamic = dict(surrogate.model.needs()), torch.export.Dim
    for name, values in batch.items() if any_grid else ():
        needs[name] = needs.get(name) or (*values.shape[1:2], *[None] * (values.ndim - 2))
    axes = tuple(
        {0: dynamic.DYNAMIC}
        | {i: dynamic.AUTO for i, size in enumerate(needs.get(name) or (), 1) if size is None}
        for name in function.inputs
    )
    outputs = {}
    for method, array in function.outputs:
        name = NAMES.get(method, array)
        taken = name in function.inputs or name in outputs
        outputs[f"predicted_{name}" if taken else name] = (method, array)
    layers: dict[str, str] = {}  # by node name
    try:
        with _quiet(), function.tracing(), torch.no_grad():
            example = tuple(torch.tensor(batch[name]) for name in function.inputs)
            program = torch.export.export(function, (example,), dynamic_shapes=(axes,))
            converted: Any = torch.onnx.export(
                program,
                opset_version=OPSET,
                custom_translation_table=TRANSLATIONS,
                optimize=False,  # it would merge and rename weights; runtimes optimise on loading
                verbose=False,
            )
        model = _tidy(converted, function, list(outputs), layers)
        shapes = {
            value.name: [d.dim_value or None for d in value.type.tensor_type.shape.dim[1:]]
            for value in model.graph.input
        }
        graph = Graph(model, shapes, outputs)
        # A branch on the batch size leaves an upper bound, beyond which the graph may be wrong.
        bounds = [int(r.upper) for r in program.range_constraints.values() if r.upper <= MAX_BOUND]
        most = max([CHECKED_SAMPLES, *(bound + 1 for bound in bounds)])
        check(graph, graph.runner(), surrogate, samples, TOLERANCE, max_samples=most)
    except ConfigError:
        raise
    except Exception as e:  # tracing runs the user's code, and each exporter stage has own types
        raise _refusal(e, surrogate.network, layers) from e
    return graph


def check(
    graph: Graph,
    run: Runner,
    surrogate: Surrogate,
    samples: Mapping[str, Array],
    tolerance: float,
    *,
    max_samples: int = CHECKED_SAMPLES,
) -> None:
    """Raise ConfigError unless `run` agrees with torch, also at sizes that were not traced."""
    methods = list(dict.fromkeys(method for method, _ in graph.outputs.values()))
    count = len(next(iter(samples.values())))
    spread = np.linspace(0, count - 1, max_samples).astype(int)
    units: dict[Output, float] = {}
    wrong: set[int] = set()
    for indices, batch, optional in _batches_to_check(graph, samples, spread):
        try:
            expected = run_torch(surrogate, methods, batch)
        except (RuntimeError, ValueError, AssertionError):
            if not optional:
                raise
            continue  # the network itself does not accept this size
        found = run(batch)
        for name, key in graph.outputs.items():
            a, b = expected[key], found[key]
            errors = np.full(len(indices), np.inf)
            if a.shape == b.shape:
                b = np.where(
                    np.isclose(a, b, rtol=2.5 * np.finfo(a.dtype).eps, atol=0, equal_nan=True)
                    if a.dtype.kind == "f"
                    else a == b,
                    a,
                    b,
                )
                masked = np.isnan(surrogate.with_mask(key[1], np.zeros(a.shape), batch)) & np.isnan(
                    b
                )
                a, b = (surrogate.normalised(key[1], x).astype(np.float64) for x in (a, b))
                a[masked] = b[masked] = 0
                unit = units.setdefault(key, max(float(np.sqrt(np.mean(a * a))), 1e-30))
                errors = np.sqrt(np.square(a - b).reshape(len(indices), -1).mean(axis=1)) / unit
            wrong |= set(indices[~(errors <= tolerance)])
            # One sample may lie on a discontinuity, such as the border of two mixture components.
            if len(wrong) > (count >= CHECKED_SAMPLES):
                raise ConfigError(
                    f"The ONNX graph of {type(surrogate.network).__name__} does not reproduce "
                    f"torch: '{name}' differs by {errors.max():.2g} of its size in a batch of "
                    f"shape {a.shape}. Nothing was written. Use --format safetensors."
                )


def _batches_to_check(
    graph: Graph, samples: Mapping[str, Array], spread: Array
) -> Iterator[tuple[Array, dict[str, Array], bool]]:
    """Yield sample indices, their batch, and whether the network may refuse its size."""

    def resized(indices: Array, size: Callable[[int, int], int]) -> dict[str, Array]:
        batch = {name: samples[name][indices] for name in graph.inputs}
        for name, shape in graph.inputs.items():
            for nth, axis in enumerate(i for i, fixed in enumerate(shape, 1) if fixed is None):
                cells = size(batch[name].shape[axis], nth)
                batch[name] = batch[name].take(range(cells), axis, mode="wrap")
        return batch

    for indices in (spread, spread[:1], spread[-1:]):
        yield indices, resized(indices, lambda cells, _: cells), False
    yield spread[[3, 7]], resized(spread[[3, 7]], lambda cells, _: 2 * cells), False
    yield spread[:3], resized(spread[:3], lambda cells, _: 2 * cells + 1), True
    shapes = graph.inputs.values()
    for size in CHECKED_SIZES:
        for axis in range(max(shape.count(None) for shape in shapes)):
            batch = resized(spread[[0, -1]], partial(_one_axis, axis, size))
            if sum(math.prod(array.shape[1:]) for array in batch.values()) <= MAX_CHECKED_VALUES:
                yield spread[[0, -1]], batch, True


def _one_axis(axis: int, size: int, cells: int, nth: int) -> int:
    return size if nth == axis else cells


class _Function(nn.Module):
    """Normalises the inputs that some methods need, calls them, and restores the units."""

    def __init__(
        self,
        surrogate: Surrogate,
        methods: Sequence[str],
        batch: Mapping[str, Array],
        any_grid: bool,
    ) -> None:
        super().__init__()
        self._any_grid = any_grid
        self._masked = field_names(surrogate.model) if surrogate.masks else set()
        self._history = input_frames(surrogate.about) if surrogate.masks else 0
        self.network = surrogate.network
        self._call = partial(call_methods, surrogate.model, methods=methods)
        self._classes = [type(surrogate.model), *map(type, self.network.modules())]
        self._batch_size: list[Any] = []
        run = partial(run_torch, surrogate, methods)
        results = _repeatable(run, batch, self.network)
        self.outputs, self.inputs = list(results), list(batch)
        for name in batch:
            fewer = [other for other in self.inputs if other != name]
            try:
                if _same(run({other: batch[other] for other in fewer}), results):
                    self.inputs = fewer
            except Exception:  # the model needs this array, however it says so
                continue
        examples = {array: result for (_, array), result in results.items() if array}
        examples |= {n: batch[n] for n in self.inputs if n != NOISE or n in surrogate.model.needs()}
        scaled = examples if surrogate.normaliser is not None else {}
        self._scalings = {name: Scaling(surrogate, name, array) for name, array in scaled.items()}

    def forward(self, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
        self._batch_size[:] = [inputs[0].shape[0]]
        tensors = {
            name: self._scalings[name].normalise(x) if name in self._scalings else x
            for name, x in zip(self.inputs, inputs, strict=True)
        }
        masks = {name: x.isnan() for name, x in tensors.items() if name in self._masked}
        tensors |= {name: tensors[name].masked_fill(mask, 0) for name, mask in masks.items()}
        # Integer kernels and some float ones turn NaN into ordinary numbers. This restores it.
        sums = [(x - x)[..., None].flatten(1).sum(dim=1) for x in tensors.values()]
        invalid, results = torch.stack(sums).sum(dim=0), []
        with real_arithmetic(), ExactNearest() if self._any_grid else nullcontext():
            outputs = self._call(self.network, tensors)
        for (_, name), y in outputs.items():
            y = self._scalings[name].denormalise(y) if name in self._scalings else y
            if name == "target" and (end := self._history * y.shape[1]):
                y = y.masked_fill(masks["input"][:, end - y.shape[1] : end], math.nan)
            results.append(y + invalid.to(y.dtype).reshape(-1, *[1] * (y.ndim - 1)))
        self._batch_size.clear()
        return tuple(results)

    @contextmanager
    def tracing(self) -> Iterator[None]:
        """Keep the number of samples symbolic, and fail in the layer that makes it a constant."""

        def require_symbolic(*_: Any) -> None:
            if self._batch_size and is_concrete_int(self._batch_size[0]):
                raise ValueError("it works for only one batch size, as a loop over samples does")

        def length(value: Any) -> Any:  # the built-in converts a symbolic size to an int
            return value.shape[0] if isinstance(value, Tensor) else len(value)

        with ExitStack() as stack:
            for name in {base.__module__ for cls in self._classes for base in cls.__mro__}:
                scope = getattr(sys.modules.get(name), "__dict__", {})
                if name.partition(".")[0] != "torch" and "len" not in scope:
                    scope["len"] = length
                    stack.callback(scope.pop, "len")
            for module in self.network.modules():
                if not isinstance(module, torch.jit.ScriptModule):
                    stack.enter_context(module.register_forward_hook(require_symbolic))
            yield


def _same(a: Mapping[Output, Array], b: Mapping[Output, Array]) -> bool:
    return a.keys() == b.keys() and all(np.array_equal(a[k], b[k], equal_nan=True) for k in a)


def _repeatable(run: Runner, batch: Mapping[str, Array], network: nn.Module) -> dict[Output, Array]:
    """Return the results for a batch; raise ConfigError if a second call gives other ones."""
    if _same(results := run(batch), run(batch)):
        return results
    seen: list[tuple[str, bytes]] = []

    def note(path: str, _: nn.Module, __: Any, output: Any) -> None:
        if isinstance(output, Tensor):
            seen.append((path, output.detach().numpy().tobytes()))

    with ExitStack() as stack:
        for path, module in network.named_modules():
            stack.enter_context(module.register_forward_hook(partial(note, path)))
        run(batch)
        calls = len(seen)
        run(batch)
    path = next((a[0] for a, b in zip(seen, seen[calls:], strict=False) if a != b), "")
    raise ConfigError(
        f"Cannot export {describe_layer(network, path)} to ONNX: it is random in eval mode, or "
        "keeps state between calls. Use --format safetensors."
    )


def _tidy(
    converted: Any, function: _Function, outputs: Sequence[str], layers: dict[str, str]
) -> onnx.ModelProto:
    """Name inputs, outputs and weights, and move each node's origin from the file to `layers`."""
    graph = converted.model.graph
    for i, node in enumerate(graph.all_nodes()):
        node.name = f"n{i}_"
        scopes = node.metadata_props.get("pkg.torch.onnx.name_scopes", "")
        layers[node.name] = ["", *re.findall(r"'network\.([^']+)'", scopes)][-1]
        node.metadata_props.clear()  # includes stack traces with local paths
        for j, value in enumerate(node.outputs):
            value.name = value.name and f"{i}/{j}"
    first = {weight: name for name, weight in function.network.named_parameters()}
    for name, weight in function.network.named_parameters(remove_duplicate=False):
        if weight.dtype == torch.float32 and f"network.{name}" in graph.initializers:
            value, key = graph.initializers.pop(f"network.{name}"), WEIGHTS + first[weight]
            if key in graph.initializers:  # a tied weight
                value.replace_all_uses_with(graph.initializers[key])
            else:
                value.name = key
                graph.register_initializer(value)
    names = [*function.inputs, *outputs]
    for value, name in zip([*graph.inputs, *graph.outputs], names, strict=True):
        value.name = name
    model: onnx.ModelProto = converted.model_proto
    del model.graph.value_info[:], model.graph.metadata_props[:]
    for value in (*model.graph.input, *model.graph.output):
        value.type.tensor_type.shape.dim[0].dim_param = "rows"
        del value.metadata_props[:]
    for stored in model.graph.initializer:
        if stored.data_type == onnx.TensorProto.COMPLEX64:  # as PyTorch 2.10 leaves it
            values = onnx.numpy_helper.to_array(stored)
            parts = np.stack([values.real, values.imag], axis=-1)
            stored.CopyFrom(onnx.numpy_helper.from_array(parts, stored.name))
    prune(model.graph)
    return model


def _refusal(error: BaseException, network: nn.Module, layers: Mapping[str, str]) -> ConfigError:
    """Name the layer from the innermost module or graph node that an error passed through."""
    paths, path = {id(module): name for name, module in network.named_modules()}, ""
    while True:
        for frame, _ in traceback.walk_tb(error.__traceback__):
            path = paths.get(id(frame.f_locals.get("self")), path)
            if isinstance(node := frame.f_locals.get("node"), torch.fx.Node):
                for name, _ in node.meta.get("nn_module_stack", {}).values():
                    path = name.removeprefix("network.") if "network." in name else path
        if error.__cause__ is None:
            break
        error = error.__cause__
    reason = (str(error).strip() or type(error).__name__).splitlines()[0]
    if named := re.search(r"\bn\d+_", reason):
        path = layers.get(named[0], path)
    if "data-dependent" in reason:
        reason = "its control flow or shapes depend on the values of a tensor"
    layer = describe_layer(network, path if path in paths.values() else "")
    return ConfigError(
        f"Cannot export {layer} to ONNX: {shorten(reason, 300).rstrip('.')}. Change the layer, or "
        "use --format safetensors."
    )


@contextmanager
def _quiet() -> Iterator[None]:
    """Hide the exporter's deprecation notices and the partial graphs that it prints on failure."""
    before = logging.root.manager.disable
    logging.disable(logging.ERROR)
    try:
        with warnings.catch_warnings(action="ignore"), redirect_stderr(io.StringIO()):
            yield
    finally:
        logging.disable(before)


# ---------------------------------------------------------------- operators that torch omits


def _searchsorted(
    ordered: Any, values: Any, out_int32: bool = False, right: bool = False, side: str = ""
) -> Any:
    compare = op.LessOrEqual if right or side == "right" else op.Less
    below = compare(op.Unsqueeze(ordered, [-2]), op.Unsqueeze(values, [-1]))
    kind = onnx.TensorProto.INT32 if out_int32 else onnx.TensorProto.INT64
    return op.ReduceSum(op.Cast(below, to=kind), [-1], keepdims=0)


def _hypot(a: Any, b: Any) -> Any:
    x, y = (op.Cast(value, to=onnx.TensorProto.DOUBLE) for value in (a, b))
    return op.CastLike(op.Sqrt(op.Add(op.Mul(x, x), op.Mul(y, y))), a)


TRANSLATIONS: dict[Any, Any] = {
    torch.ops.aten.searchsorted.Tensor: _searchsorted,
    torch.ops.aten.hypot.default: _hypot,
}

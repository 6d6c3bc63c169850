"""Capture a model and its normalisation as an ONNX graph, and check the graph against torch."""

from __future__ import annotations

import io
import logging
import re
import traceback
import warnings
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, redirect_stderr
from dataclasses import dataclass
from typing import Any

import numpy as np
import onnx
import torch
from onnxscript import opset18
from torch import Tensor, nn
from torch.fx.experimental.symbolic_shapes import is_concrete_int

from learners.deploy.agreement import CHECKED_SAMPLES, TOLERANCE, check, grid_limits
from learners.deploy.complex_ops import real_arithmetic
from learners.deploy.measurement import Runner
from learners.deploy.nearest import ExactNearest
from learners.deploy.onnx_guards import add_guards
from learners.deploy.onnx_kernels import prune
from learners.deploy.traced_outputs import output_names, repeatable_outputs
from learners.inference.encodings import describe_layer
from learners.inference.function import Results, Tensors
from learners.inference.methods import Output
from learners.inference.onnx_file import open_session
from learners.inference.onnx_scatter import remove_races
from learners.inference.physical import PhysicalModule, needed_inputs
from learners.inference.surrogate import Surrogate
from learners.state.snapshots import WEIGHTS
from workflow.data.plugins import shorten
from workflow.data.types import Array
from workflow.errors import ConfigError

OPSET = 20
MAX_BOUND = 1024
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
    any_grid: bool | Collection[str] = False,
) -> Graph:
    """Return the checked float32 graph of some methods, for any number of samples.

    The inputs in `any_grid`, or all, are (samples, channels, *grid) with a free grid, unless the
    model declares their shape.

    Raises:
        ConfigError: A layer cannot be exported, or the graph does not agree with torch.
    """
    batch = {name: values.take(range(5), axis=0, mode="wrap") for name, values in samples.items()}
    function = _Function(surrogate, methods, batch, bool(any_grid))
    needs, dynamic = dict(surrogate.model.needs()), torch.export.Dim
    for name in batch if any_grid is True else any_grid or ():
        values = batch[name]
        needs[name] = needs.get(name) or (*values.shape[1:2], *[None] * (values.ndim - 2))
    axes = tuple(
        {0: dynamic.DYNAMIC}
        | {i: dynamic.AUTO for i, size in enumerate(needs.get(name) or (), 1) if size is None}
        for name in function.inputs
    )
    outputs = output_names(function.outputs, function.inputs)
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
        run = graph.runner()
        check(graph, run, surrogate, samples, TOLERANCE, max_samples=most)
        add_guards(model.graph, grid_limits(graph, run, surrogate, samples))
    except ConfigError:
        raise
    except Exception as e:  # tracing runs the user's code, and each exporter stage has own types
        raise _refusal(e, surrogate.network, layers) from e
    return graph


class _Function(PhysicalModule):
    """Adds what ONNX needs: real arithmetic, exact interpolation and the passing on of NaN."""

    def __init__(
        self,
        surrogate: Surrogate,
        methods: Sequence[str],
        batch: Mapping[str, Array],
        any_grid: bool,
    ) -> None:
        outputs = repeatable_outputs(surrogate, methods, batch, "ONNX")
        super().__init__(surrogate, methods, needed_inputs(surrogate, methods, batch))
        self.outputs = outputs
        self._any_grid = any_grid
        self._batch_size: list[Any] = []
        self.warm_up(batch)

    def forward(self, inputs: tuple[Tensor, ...]) -> tuple[Tensor, ...]:  # type: ignore[override]
        self._batch_size[:] = [inputs[0].shape[0]]
        results = self.unchecked(dict(zip(self.inputs, inputs, strict=True)))
        self._batch_size.clear()
        return tuple(results.values())

    def call_model(self, tensors: Tensors) -> Results:
        if not self._batch_size:  # the warm-up
            return super().call_model(tensors)
        # Integer kernels and some float ones turn NaN into ordinary numbers. This restores it.
        given = [tensors[name] for name in self.inputs]
        invalid = torch.stack([(x - x)[..., None].flatten(1).sum(dim=1) for x in given]).sum(dim=0)
        with real_arithmetic(), ExactNearest() if self._any_grid else nullcontext():
            outputs = super().call_model(tensors)
        return {
            key: y + invalid.to(y.dtype).reshape(-1, *[1] * (y.ndim - 1))
            for key, y in outputs.items()
        }

    @contextmanager
    def tracing(self) -> Iterator[None]:
        """Keep the number of samples symbolic, and fail in the layer that makes it a constant."""

        def require_symbolic(*_: Any) -> None:
            if self._batch_size and is_concrete_int(self._batch_size[0]):
                raise ValueError("it works for only one batch size, as a loop over samples does")

        with ExitStack() as stack:
            stack.enter_context(self.symbolic_lengths())
            for module in self.network.modules():
                if not isinstance(module, torch.jit.ScriptModule):
                    stack.enter_context(module.register_forward_hook(require_symbolic))
            yield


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
    remove_races(model.graph)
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

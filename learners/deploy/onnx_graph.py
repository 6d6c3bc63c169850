"""Capture a model and its normalisation as an ONNX graph, and check the graph against torch."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

import numpy as np
import onnx
import torch
from onnxscript import opset18

from learners.deploy.agreement import TOLERANCE, check, grid_limits
from learners.deploy.complex_ops import real_arithmetic
from learners.deploy.measurement import Runner
from learners.deploy.nearest import ExactNearest
from learners.deploy.onnx_guards import add_guards
from learners.deploy.onnx_kernels import prune
from learners.deploy.torch_export import TracedFunction, quiet, refusal, samples_to_check
from learners.deploy.traced_outputs import output_names
from learners.inference.function import Results, Tensors
from learners.inference.methods import Output
from learners.inference.onnx_file import open_session
from learners.inference.onnx_scatter import remove_races
from learners.inference.surrogate import Surrogate
from learners.state.snapshots import WEIGHTS
from workflow.data.types import Array
from workflow.errors import ConfigError

OPSET = 20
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
    function = _Function(surrogate, methods, samples, bool(any_grid))
    outputs = output_names(function.outputs, function.inputs)
    layers: dict[str, str] = {}  # by node name
    try:
        program = function.export(samples if any_grid is True else any_grid or ())
        with quiet():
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
        run = graph.runner()
        check(graph, run, surrogate, samples, TOLERANCE, max_samples=samples_to_check(program))
        add_guards(model.graph, grid_limits(graph, run, surrogate, samples))
    except ConfigError:
        raise
    except Exception as e:  # tracing runs the user's code, and each exporter stage has own types
        raise refusal(e, surrogate.network, "ONNX", layers) from e
    return graph


class _Function(TracedFunction):
    """Adds what ONNX needs: real arithmetic, exact interpolation and the passing on of NaN."""

    def __init__(
        self,
        surrogate: Surrogate,
        methods: Sequence[str],
        samples: Mapping[str, Array],
        any_grid: bool,
    ) -> None:
        super().__init__(surrogate, methods, samples, "ONNX")
        self._any_grid = any_grid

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

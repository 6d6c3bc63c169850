"""Put encoded weights into an ONNX graph, on fast kernels where onnxruntime has them.

    int8           matrix products and convolutions   MatMulInteger
    int4           matrix products                    MatMulNBits
    tensor train   matrix products                    two thin MatMuls

Every other use of a weight gets a constant expression, which the runtime decodes when it loads.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import onnx
from onnx import TensorProto, helper, numpy_helper

from learners.inference.encodings import ENCODED, FACTORS, Encoded, with_encoded
from learners.state.snapshots import WEIGHTS

MIN_WIDTH = 48  # in narrower layers, quantizing the input costs more time than it saves
MAX_TAPS = 27  # a convolution copies its input once per tap
CONTRIB = "com.microsoft"
END = np.iinfo(np.int64).max


def with_kernels(original: onnx.ModelProto, encoded: Mapping[str, Encoded]) -> onnx.ModelProto:
    """Return a copy of a float32 graph that uses the encoded weights."""
    model = onnx.ModelProto()
    model.CopyFrom(original)
    stored = {tensor.name: tensor for tensor in original.graph.initializer}
    names = {WEIGHTS + name: name for name in encoded if stored.pop(WEIGHTS + name, None)}
    stored |= {k: numpy_helper.from_array(a, k) for k, a in with_encoded({}, encoded).items()}
    build, transposed = _Builder(encoded), {}
    for key, name in names.items():
        build.alias(build.decode(name), key)
    for node in original.graph.node:
        options = {a.name: helper.get_attribute_value(a) for a in node.attribute}
        x, weight, bias = [*node.input, "", "", ""][:3]
        result = None
        if node.op_type == "Transpose" and x in names and options.get("perm") == [1, 0]:
            transposed[node.output[0]] = names[x]
        elif node.op_type == "MatMul" and weight in transposed:
            result = build.linear(x, transposed[weight], "")
        elif node.op_type == "Gemm" and not options.get("transA"):
            known = names if options.get("transB") else transposed
            if weight in known and options.get("alpha", 1) == options.get("beta", 1) == 1:
                result = build.linear(x, known[weight], bias)
        elif node.op_type == "Conv" and weight in names:
            result = build.convolution(x, names[weight], bias, options)
        if result:
            build.alias(result, node.output[0])
        else:
            build.nodes.append(node)
    del model.graph.node[:], model.graph.initializer[:]
    model.graph.node.extend(build.nodes)
    model.graph.initializer.extend([*stored.values(), *build.constants.values()])
    prune(model.graph)
    if any(node.domain == CONTRIB for node in model.graph.node):
        model.opset_import.append(helper.make_opsetid(CONTRIB, 1))
    return model


def prune(graph: onnx.GraphProto) -> None:
    """Remove the nodes and initializers that no output depends on."""
    needed = {output.name for output in graph.output}
    for i in reversed(range(len(graph.node))):
        if needed.isdisjoint(graph.node[i].output):
            del graph.node[i]
        else:
            needed |= _reads(graph.node[i])
    for i in reversed(range(len(graph.initializer))):
        if graph.initializer[i].name not in needed:
            del graph.initializer[i]


def _reads(node: onnx.NodeProto) -> set[str]:
    inner = (_reads(n) for attribute in node.attribute for n in attribute.g.node)
    return set(node.input).union(*inner) - {""}


class _Builder:
    """Appends nodes to a graph. Values are names; any other argument becomes a constant."""

    def __init__(self, encoded: Mapping[str, Encoded]) -> None:
        self.nodes: list[onnx.NodeProto] = []
        self.constants: dict[str, TensorProto] = {}
        self._encoded = encoded

    def op(self, kind: str, *inputs: Any, **attributes: Any) -> str:
        names = [x if isinstance(x, str) else self._constant(x) for x in inputs]
        output = f"k/{len(self.nodes)}"
        self.nodes.append(helper.make_node(kind, names, [output], **attributes))
        return output

    def alias(self, value: str, name: str) -> None:
        self.nodes.append(helper.make_node("Identity", [value], [name]))

    def decode(self, name: str) -> str:
        """Return the float32 weight, as `Encoded.decode` does."""
        op, weight = self.op, self._encoded[name]
        if weight.kind == "tensor-train":
            return op("MatMul", *self._halves(name))
        codes = op("Cast", _part(name, "codes"), to=TensorProto.FLOAT)
        if weight.kind == "int4":
            packed = op("Unsqueeze", codes, [3])
            high = op("Floor", op("Div", packed, np.float32(16)))
            low = op("Sub", packed, op("Mul", high, np.float32(16)))
            pairs = op("Sub", op("Concat", low, high, axis=3), np.float32(8))
            codes = op("Reshape", pairs, [0, 0, -1])
        matrix = op("Flatten", op("Mul", codes, op("Unsqueeze", _part(name, "steps"), [2])))
        matrix = op("Slice", matrix, [0], [math.prod(weight.shape[1:])], [1])
        return op("Reshape", matrix, weight.shape)

    def linear(self, x: str, name: str, bias: str) -> str | None:
        """Return x @ weight.T + bias, or None if float32 is faster."""
        op, weight = self.op, self._encoded[name]
        outputs, inputs = weight.shape
        if weight.kind == "tensor-train":
            left, right = self._halves(name)
            y = op("MatMul", op("MatMul", x, op("Transpose", right)), op("Transpose", left))
        elif min(weight.shape) < MIN_WIDTH:
            return None
        elif weight.kind == "int4":
            block = 2 * weight.parts["codes"].shape[2]
            sizes = {"K": inputs, "N": outputs, "bits": 4, "block_size": block}
            parts = _part(name, "codes"), _part(name, "steps")
            y = op("MatMulNBits", x, *parts, domain=CONTRIB, accuracy_level=4, **sizes)
        else:
            y = self._integer_product(*self._quantize(x, [-1]), name)
        return op("Add", y, bias) if bias else y

    def convolution(self, x: str, name: str, bias: str, options: Mapping[str, Any]) -> str | None:
        """Return a convolution as an integer product with shifted copies of x, or None.

        ConvInteger is slower than float32, and QLinearConv clips outputs to a calibrated range.
        """
        op, weight = self.op, self._encoded[name]
        kernel = weight.shape[2:]
        plain = options.get("group", 1) == 1 and options.get("auto_pad", b"NOTSET") == b"NOTSET"
        pays = min(weight.shape[:2]) >= MIN_WIDTH and math.prod(kernel) <= MAX_TAPS
        if weight.kind != "int8" or not (plain and pays):
            return None
        n = len(kernel)
        grid = list(range(1, n + 1))
        x = op("Transpose", x, perm=[0, *range(2, n + 2), 1])
        if any(pads := options.get("pads", ())):
            x = op("Pad", x, [0, *pads[:n], 0, 0, *pads[n:], 0])
        codes, step, low = self._quantize(x, [*grid, n + 1])
        strides, dilations = (options.get(key, [1] * n) for key in ("strides", "dilations"))
        shifted = []
        for tap in itertools.product(*map(range, kernel)):
            starts = [i * d for i, d in zip(tap, dilations, strict=True)]
            ends = [(i + 1 - k) * d or END for i, k, d in zip(tap, kernel, dilations, strict=True)]
            shifted.append(op("Slice", codes, starts, ends, grid, strides))
        y = self._integer_product(op("Concat", *shifted, axis=-1), step, low, name)
        return op("Transpose", op("Add", y, bias) if bias else y, perm=[0, n + 1, *grid])

    def _quantize(self, x: str, axes: Sequence[int]) -> tuple[str, str, str]:
        """Return uint8 codes, step and low, with x = low + step * codes.

        Each row has its own range, so nothing is clipped and rows do not affect each other.
        """
        op = self.op
        low = op("ReduceMin", x, axes)
        width = op("Max", op("Sub", op("ReduceMax", x, axes), low), np.float32(1e-30))
        step = op("Div", width, np.float32(255))
        scaled = op("Div", op("Sub", x, low), step)
        return op("QuantizeLinear", scaled, np.float32(1), np.uint8(0)), step, low

    def _integer_product(self, codes: str, step: str, low: str, name: str) -> str:
        op, shape = self.op, self._encoded[name].shape
        by_tap = op("Reshape", _part(name, "codes"), [*shape[:2], -1])
        matrix = op("Reshape", op("Transpose", by_tap, perm=[2, 1, 0]), [-1, shape[0]])
        sums = op("ReduceSum", op("Cast", matrix, to=TensorProto.FLOAT), [0], keepdims=0)
        product = op("Cast", op("MatMulInteger", codes, matrix), to=TensorProto.FLOAT)
        total = op("Add", op("Mul", product, step), op("Mul", low, sums))
        return op("Mul", total, op("Reshape", _part(name, "steps"), [-1]))

    def _halves(self, name: str) -> tuple[str, str]:
        """Return the factors (outputs, rank) and (rank, inputs) of a tensor train."""
        op, weight, halves = self.op, self._encoded[name], []
        for first in (0, FACTORS):
            half = _part(name, first)
            for i in range(first + 1, first + FACTORS):
                rows = op("Reshape", half, [-1, len(weight.parts[str(i)])])
                half = op("MatMul", rows, op("Flatten", _part(name, i)))
            halves.append(half)
        outputs, inputs = weight.shape
        return op("Reshape", halves[0], [outputs, -1]), op("Reshape", halves[1], [-1, inputs])

    def _constant(self, value: Any) -> str:
        tensor = numpy_helper.from_array(np.asarray(value), f"c/{len(self.constants)}")
        return str(self.constants.setdefault(repr(value), tensor).name)


def _part(name: str, part: str | int) -> str:
    return f"{ENCODED}{name}/{part}"

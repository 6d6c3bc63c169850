"""Make an ONNX graph fail on the grids for which it would give wrong values.

ONNX has no assertions. So an input passes through a `Reshape` that changes nothing, and whose shape
is looked up at an index that is out of range for such a grid. A runtime's error names that node.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import onnx
from onnx import helper, numpy_helper

from learners.deploy.agreement import GridLimits


def add_guards(graph: onnx.GraphProto, limits: Mapping[str, GridLimits]) -> None:
    """Put a guard between each of these inputs and its users."""
    for given in graph.input:
        if given.name not in limits:
            continue
        checked = f"checked/{given.name}"
        _rename_uses(graph, given.name, checked)
        for position, node in enumerate(_guard(given.name, checked, limits[given.name])):
            graph.node.insert(position, node)
        graph.value_info.append(helper.make_value_info(checked, given.type))


def _rename_uses(graph: onnx.GraphProto, old: str, new: str) -> None:
    for node in graph.node:
        node.input[:] = [new if name == old else name for name in node.input]
        for attribute in node.attribute:
            if attribute.type == onnx.AttributeProto.GRAPH:
                _rename_uses(attribute.g, old, new)


def _guard(name: str, checked: str, limits: GridLimits) -> list[onnx.NodeProto]:
    nodes: list[onnx.NodeProto] = []

    def add(kind: str, *inputs: str, **attributes: Any) -> str:
        output = f"{checked}/{len(nodes)}"
        nodes.append(helper.make_node(kind, inputs, [output], **attributes))
        return output

    def constant(values: object) -> str:
        return add("Constant", value=numpy_helper.from_array(np.array(values, np.int64)))

    def counted(flags: str) -> str:
        return add("Cast", flags, to=onnx.TensorProto.INT64)

    sizes = add("Shape", name, start=1)
    faults = add("ReduceSum", counted(add("Less", sizes, constant(limits.least))), keepdims=0)
    for shape in limits.swapped:
        is_equal = add("ReduceMin", counted(add("Equal", sizes, constant(shape))), keepdims=0)
        faults = add("Add", faults, is_equal)
    unchanged = constant([[0] * (1 + len(limits.least))])  # to `Reshape`, 0 means the same size
    shape_or_error = add("Gather", unchanged, faults, name=limits.describe(name))
    return [*nodes, helper.make_node("Reshape", [name, shape_or_error], [checked])]

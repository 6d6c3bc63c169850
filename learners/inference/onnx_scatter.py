"""Write sums over repeated indices so that onnxruntime's threads cannot race.

onnxruntime divides the updates of a ScatterND among threads, which then lose those that go to the
same place (its issue 23396). ScatterElements keeps them all.
"""

from __future__ import annotations

import onnx

# `places` numbers the slices of `data`, so that GatherND turns each index into one number.
REPLACEMENT = """
scatter (data, indices, updates) => (result) {{
    zero = Constant <value_int = 0> ()
    one = Constant <value_int = 1> ()
    first = Constant <value_ints = [0]> ()
    last = Constant <value_ints = [64]> ()
    column = Constant <value_ints = [-1, 1]> ()
    shape = Shape (data)
    depth = Shape <start = -1> (indices)
    outer = Slice (shape, first, depth)
    inner = Slice (shape, depth, last)
    count = ReduceProd <keepdims = 0> (outer)
    numbers = Range (zero, count, one)
    places = Reshape (numbers, outer)
    targets = GatherND (places, indices)
    target_column = Reshape (targets, column)
    free = Constant <value_ints = [-1]> ()
    width = ReduceProd <keepdims = 1> (inner)
    matrix = Concat <axis = 0> (free, width)
    data_rows = Reshape (data, matrix)
    update_rows = Reshape (updates, matrix)
    update_shape = Shape (update_rows)
    target_rows = Expand (target_column, update_shape)
    rows = ScatterElements <axis = 0, reduction = "{reduction}"> (
        data_rows, target_rows, update_rows
    )
    result = Reshape (rows, shape)
}}
"""


def remove_races(graph: onnx.GraphProto) -> bool:
    """Replace each ScatterND that has a reduction, also in branches. Return whether any had."""
    nodes: list[onnx.NodeProto] = []
    changed = False
    for node in graph.node:
        for attribute in node.attribute:
            if attribute.HasField("g"):
                changed |= remove_races(attribute.g)
        reduction = next((a.s.decode() for a in node.attribute if a.name == "reduction"), "none")
        races = node.op_type == "ScatterND" and reduction in ("add", "mul", "min", "max")
        nodes += _replacement(node, reduction) if races else [node]
        changed |= races
    if changed:
        del graph.node[:]
        graph.node.extend(nodes)
    return changed


def _replacement(scatter: onnx.NodeProto, reduction: str) -> list[onnx.NodeProto]:
    function = onnx.parser.parse_function(REPLACEMENT.format(reduction=reduction))
    outer = [*scatter.input, *scatter.output]
    names = dict(zip([*function.input, *function.output], outer, strict=True))
    for node in function.node:
        for values in (node.input, node.output):
            values[:] = [names.get(name, f"{scatter.output[0]}/{name}") for name in values]
    return [*function.node]

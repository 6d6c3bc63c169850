"""A reduction over repeated indices is exact on any number of threads."""

import numpy as np
import onnx
import pytest

from learners.inference.onnx_file import open_session
from learners.inference.onnx_scatter import remove_races

MODEL = """
<ir_version: 10, opset_import: ["" : 20]>
graph (float[] data, int64[] indices, float[] updates) => (float[] result) {{
    result = ScatterND <reduction = "{}"> (data, indices, updates)
}}
"""


@pytest.mark.parametrize(("name", "reduce"), [("add", np.add), ("max", np.maximum)])
@pytest.mark.parametrize(
    ("shape", "depth", "count"),
    [((20, 32), 1, (12000,)), ((3, 4, 5), 2, (6, 70)), ((3, 4), 2, (90,)), ((5, 2), 1, (0,))],
)
def test_the_replacement_equals_numpy(monkeypatch, name, reduce, shape, depth, count):
    model = onnx.parser.parse_model(MODEL.format(name))
    assert remove_races(model.graph)
    assert "ScatterND" not in {node.op_type for node in model.graph.node}
    rng = np.random.default_rng(0)
    data = rng.integers(9, size=shape).astype("f4")
    places = tuple(rng.integers(-size, size, count) for size in shape[:depth])
    updates = rng.integers(99, size=count + shape[depth:]).astype("f4")
    expected = data.copy()
    reduce.at(expected, places, updates)
    monkeypatch.setattr("torch.get_num_threads", lambda: 4)
    session = open_session(model.SerializeToString())
    given = {"data": data, "indices": np.stack(places, axis=-1), "updates": updates}
    for _ in range(10):
        np.testing.assert_array_equal(session.run(None, given)[0], expected)

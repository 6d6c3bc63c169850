"""Store an export as an ONNX file, and run it in onnxruntime.

The file holds the same arrays and header as a safetensors export. Arrays that the graph uses are
its initializers. The others are in `training_info`, which runtimes ignore.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import torch
from onnx import numpy_helper

from learners.data.inputs import to_tensors
from learners.networks import seeded_rng
from learners.surrogate import EXAMPLE, FORMAT_2, MOMENTS, Surrogate, file_header, under
from workflow.errors import CheckpointError, DataError
from workflow.types import Array


def open_session(content: bytes) -> Any:
    """Return an onnxruntime session on the CPU, with as many threads as torch uses."""
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"  # read when onnxruntime initialises
    import onnxruntime

    onnxruntime.disable_telemetry_events()
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = torch.get_num_threads()
    options.log_severity_level = 4  # errors are raised as well
    options.add_session_config_entry("session.intra_op.allow_spinning", "0")
    return onnxruntime.InferenceSession(content, options, providers=["CPUExecutionProvider"])


def serialise(
    graph: onnx.ModelProto, arrays: Mapping[str, Array], about: Mapping[str, Any]
) -> bytes:
    """Return the content of a file."""
    model = onnx.ModelProto()
    model.CopyFrom(graph)
    used = {tensor.name for tensor in model.graph.initializer}
    rest = model.training_info.add().initialization
    rest.name = "billow"
    rest.initializer.extend(numpy_helper.from_array(arrays[n], n) for n in arrays if n not in used)
    held = {t.name: numpy_helper.to_array(t) for t in (*model.graph.initializer, *rest.initializer)}
    onnx.helper.set_model_props(model, file_header(FORMAT_2, held, about))
    return bytes(model.SerializeToString())


def parse(path: Path, content: bytes) -> tuple[dict[str, Array], dict[str, str]]:
    """Return the arrays and metadata of a file; raise CheckpointError if it is damaged."""
    try:
        model = onnx.load_model_from_string(content)
        graphs = [model.graph, *(info.initialization for info in model.training_info)]
        tensors = [tensor for graph in graphs for tensor in graph.initializer]
        if any(tensor.data_location == onnx.TensorProto.EXTERNAL for tensor in tensors):
            raise ValueError("it refers to other files")
        arrays = {tensor.name: numpy_helper.to_array(tensor).copy() for tensor in tensors}
    except Exception as e:  # protobuf and onnx raise many types
        raise CheckpointError(f"{path} cannot be read as a `billow export` file: {e}.") from e
    return arrays, {entry.key: entry.value for entry in model.metadata_props}


class OnnxSurrogate(Surrogate):
    """A `Surrogate` whose `predict`, `encode` and `reconstruct` run in onnxruntime.

    These need none of the model's code. Everything else, and any method that the graph lacks, uses
    a torch network with the same weights, which is built on first use.
    """

    _session: Any
    _build: Callable[[], Surrogate]
    _build_normaliser: Callable[[], Any]

    def __init__(
        self,
        content: bytes,
        arrays: Mapping[str, Array],
        about: Mapping[str, Any],
        *,
        build: Callable[[], Surrogate],
        build_normaliser: Callable[[], Any],
    ) -> None:
        try:
            session = open_session(content)
        except Exception as e:  # onnxruntime's errors have no common base class
            raise CheckpointError(f"onnxruntime cannot load the model: {e}") from e
        vars(self).update(
            about=about,
            examples=under(EXAMPLE, arrays),
            moments=under(MOMENTS, arrays),
            _session=session,
            _build=build,
            _build_normaliser=build_normaliser,
        )

    @cached_property
    def _in_torch(self) -> Surrogate:
        return self._build()

    def __getattr__(self, name: str) -> Any:
        if name == "normaliser":
            return vars(self).setdefault(name, self._build_normaliser())
        if name not in ("model", "network"):
            raise AttributeError(name)
        return getattr(self._in_torch, name)

    def __repr__(self) -> str:
        return f"OnnxSurrogate({self.about['onnx']})"

    def seeded(self, seed: int | None) -> AbstractContextManager[None]:
        """Like that of `Surrogate`, without building the network. A graph draws nothing."""
        device = torch.device("cuda" if torch.cuda.is_initialized() else "cpu")  # type: ignore[no-untyped-call]
        return nullcontext() if seed is None else seeded_rng(int(seed), device)

    def _input_names(self) -> Sequence[str]:
        """Those of the graph, or in the order that the model declares. This needs no code."""
        declared = self.about["model"].get("inputs")
        return list(declared or self.about["onnx"]["inputs"])

    def _predict_once(self, arrays: Mapping[str, Array]) -> dict[str, Array]:
        return self._results("predict", arrays) or super()._predict_once(arrays)

    def encode(self, arrays: Mapping[str, Array]) -> Array:
        found = self._results("encode", arrays)
        return found.popitem()[1] if found else super().encode(arrays)

    def reconstruct(self, arrays: Mapping[str, Array]) -> Array:
        found = self._results("reconstruct", arrays)
        return found.popitem()[1] if found else super().reconstruct(arrays)

    def _results(self, method: str, arrays: Mapping[str, Array]) -> dict[str, Array]:
        graph = self.about["onnx"]
        wanted = {name: array for name, (of, array) in graph["outputs"].items() if of == method}
        if not wanted:
            return {}
        ready = self._as_floats(arrays, self.about["arrays"])
        shapes = {name: tuple(shape) for name, shape in graph["inputs"].items()}
        with np.errstate(over="ignore"):  # only the shapes are of interest
            to_tensors(ready, shapes, where="surrogate", device=torch.device("cpu"))
        given = {
            put.name: ready[put.name].astype(np.float64 if "double" in put.type else np.float32)
            for put in self._session.get_inputs()
        }
        try:
            results = self._session.run(list(wanted), given)
        except Exception as e:  # onnxruntime's errors have no common base class
            raise DataError(f"surrogate: onnxruntime cannot process these arrays: {e}") from e
        return dict(zip(wanted.values(), results, strict=True))

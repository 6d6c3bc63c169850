"""Store an export as an ONNX file, and run it in onnxruntime.

The file holds the same arrays and header as a safetensors export. Arrays that the graph uses are
its initializers. The others are in `training_info`, which runtimes ignore.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import onnx
import torch
from onnx import numpy_helper

from learners.data.inputs import Shape, fits
from learners.inference.function import PhysicalFunction, Results, Tensors
from learners.inference.model_file import EXAMPLE, FORMAT_2, MOMENTS, file_header
from learners.inference.onnx_scatter import remove_races
from learners.inference.surrogate import Surrogate
from learners.networks import seeded_rng
from workflow.data.types import Array
from workflow.errors import CheckpointError, DataError
from workflow.system.prefixes import under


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
    # A graph cannot set its precision. This is the option of onnxruntime's CUDA provider.
    precision = {"use_tf32": "0"} if about["model"].get("tf32") is False else {}
    onnx.helper.set_model_props(model, file_header(FORMAT_2, held, about) | precision)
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
            model = onnx.load_model_from_string(content)
            if remove_races(model.graph):  # of an earlier release
                content = model.SerializeToString()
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

    @cached_property
    def function(self) -> PhysicalFunction:
        return _GraphFunction(self, self._session)

    def seeded(self, seed: int | None) -> AbstractContextManager[None]:
        """Like that of `Surrogate`, without building the network. A graph draws nothing."""
        device = torch.device("cuda" if torch.cuda.is_initialized() else "cpu")  # type: ignore[no-untyped-call]
        return nullcontext() if seed is None else seeded_rng(int(seed), device)

    def _input_names(self) -> Sequence[str]:
        """Those of the graph, or in the order that the model declares. This needs no code."""
        declared = self.about["model"].get("inputs")
        return list(declared or self.about["onnx"]["inputs"])


class _GraphFunction(PhysicalFunction):
    """Computes with the graph, if that has the method. Older graphs lack the steps around it."""

    def __init__(self, surrogate: OnnxSurrogate, session: Any) -> None:
        super().__init__(surrogate)
        self._graph = surrogate.about["onnx"]
        self._session = session

    @cached_property
    def needs(self) -> Mapping[str, Shape]:
        rows = {name: array.get("row") for name, array in self._trained.about["arrays"].items()}
        return {name: None if row is None else tuple(row) for name, row in rows.items()}

    @property
    def collates(self) -> bool:
        return False

    def _computing(self, methods: Sequence[str]) -> Callable[[Tensors], Results]:
        wanted = [name for name, (of, _) in self._graph["outputs"].items() if of in methods]
        return partial(self._run, wanted) if wanted else super()._computing(methods)

    def _run(self, wanted: list[str], inputs: Tensors) -> Results:
        given = {}
        for put in self._session.get_inputs():
            if put.name not in inputs:
                raise self._missing(put.name, inputs)
            x, shape = inputs[put.name], tuple(self._graph["inputs"][put.name])
            if not fits(x.shape[1:], shape):
                raise DataError(
                    f"surrogate: the graph takes samples of '{put.name}', each of shape {shape} "
                    f"(None: any), got {tuple(x.shape)}."
                )
            given[put.name] = (x.double() if "double" in put.type else x.float()).numpy()
        try:
            results = self._session.run(wanted, given)
        except Exception as e:  # onnxruntime's errors have no common base class
            raise DataError(f"surrogate: onnxruntime cannot process these arrays: {e}") from e
        keys = [tuple(self._graph["outputs"][name]) for name in wanted]
        return dict(zip(keys, map(torch.from_numpy, results), strict=True))

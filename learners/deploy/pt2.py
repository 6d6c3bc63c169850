"""Capture a model and its normalisation as a program of `torch.export`, for a .pt2 file.

The program raises an error for a size at which it was not found to agree with torch. It checks that
with tensors, because AOTInductor leaves out the usual checks of shapes.
"""

from __future__ import annotations

import io
import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.export import ExportedProgram
from torch.utils._pytree import tree_leaves

from learners.deploy.agreement import TOLERANCE, GridLimits, check, grid_limits
from learners.deploy.measurement import Runner
from learners.deploy.torch_export import TracedFunction, quiet, refusal, samples_to_check
from learners.deploy.torchscript import HEADER
from learners.deploy.traced_outputs import output_names
from learners.inference.methods import Output
from learners.inference.physical import Batch
from learners.inference.surrogate import Surrogate
from workflow.data.types import Array
from workflow.errors import ConfigError

KIND = ".pt2"
FORMAT = "billow pt2 1"


@dataclass(frozen=True)
class Program:
    """An exported program, the sample shapes of its inputs (None: any size) and its outputs."""

    program: ExportedProgram
    inputs: dict[str, list[int | None]]
    outputs: dict[str, Output]

    def serialise(self, about: Mapping[str, Any]) -> bytes:
        """Return the content of a file with this header."""
        file = io.BytesIO()
        header = json.dumps({"format": FORMAT, "about": about})
        with quiet():
            torch.export.save(self.program, file, extra_files={HEADER: header})
        return file.getvalue()

    def runner(self, content: bytes | None = None) -> Runner:
        """Load a file made from this program."""
        with quiet():
            loaded = torch.export.load(io.BytesIO(content or self.serialise({}))).module()

        def run(batch: Mapping[str, Array]) -> dict[Output, Array]:
            with torch.no_grad():
                results = loaded(*(torch.tensor(batch[name]) for name in self.inputs))
            arrays = (result.numpy() for result in tree_leaves(results))
            return dict(zip(self.outputs.values(), arrays, strict=True))

        return run


def capture(
    surrogate: Surrogate, methods: Sequence[str], samples: Batch, *, any_grid: Collection[str] = ()
) -> Program:
    """Return the checked program of a model; see `TracedFunction.export`.

    Raises:
        ConfigError: A layer cannot be exported, or the program does not agree with torch.
    """
    function = _Guarded(surrogate, methods, samples, KIND)
    outputs = output_names(function.outputs, function.inputs)

    def trace() -> Program:
        program = function.export(any_grid)
        for node in program.graph.nodes:
            node.meta.pop("stack_trace", None)  # it has local paths
        return Program(program, _shapes_of(program, function.inputs), outputs)

    try:
        traced = trace()
        run, most = traced.runner(), samples_to_check(traced.program)
        check(traced, run, surrogate, samples, TOLERANCE, max_samples=most, kind=f"{KIND} program")
        function.limits = grid_limits(traced, run, surrogate, samples)
        return trace() if function.limits else traced
    except ConfigError:
        raise
    except Exception as e:  # tracing runs the user's code
        raise refusal(e, surrogate.network, KIND, {}) from e


def _shapes_of(program: ExportedProgram, names: Sequence[str]) -> dict[str, list[int | None]]:
    nodes = {node.name: node for node in program.graph.nodes}
    shapes = (nodes[name].meta["val"].shape[1:] for name in program.graph_signature.user_inputs)
    return {
        name: [size if isinstance(size, int) else None for size in shape]
        for name, shape in zip(names, shapes, strict=True)
    }


class _Guarded(TracedFunction):
    limits: Mapping[str, GridLimits] = {}

    def forward(self, *inputs: Tensor) -> Any:  # type: ignore[override]
        for name, x in zip(self.inputs, inputs, strict=True):
            if limits := self.limits.get(name):
                sizes = torch.stack(
                    [x.new_full((), size, dtype=torch.int64) for size in x.shape[1:]]
                )
                fits = (sizes >= sizes.new_tensor(limits.least)).all()
                for shape in limits.swapped:
                    fits = fits & (sizes != sizes.new_tensor(shape)).any()
                torch._assert_async(fits, limits.describe(name))
        return super().forward(*inputs)

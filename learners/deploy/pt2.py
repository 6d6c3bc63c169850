"""Capture a model and its normalisation as a program of `torch.export`, for a .pt2 file.

The program raises an error for a size at which it was not found to agree with torch. It checks that
with tensors, because AOTInductor leaves out the usual checks of shapes.
"""

from __future__ import annotations

import io
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.export import ExportedProgram

from learners.deploy.agreement import TOLERANCE, GridLimits, check, grid_limits
from learners.deploy.torch_export import TracedFunction, quiet, refusal, samples_to_check
from learners.deploy.torch_file import TorchFile
from learners.deploy.traced_outputs import output_names
from learners.inference.physical import Batch
from learners.inference.surrogate import Surrogate
from workflow.errors import ConfigError

KIND = ".pt2"


class Program(TorchFile):
    """A program of `torch.export.export`."""

    KEY = "pt2"
    FORMAT = "billow pt2 1"

    def _save(self, file: io.BytesIO, extra_files: dict[str, str]) -> None:
        with quiet():
            torch.export.save(self.traced, file, extra_files=extra_files)

    def _load(self, file: io.BytesIO) -> Any:
        with quiet():
            return torch.export.load(file).module()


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
        for name, constant in program.constants.items():
            if isinstance(constant, Tensor) and not constant.numel():
                # NumPy gives an empty array strides of zero, which PyTorch cannot save.
                program.constants[name] = constant.new_empty(constant.shape)
        return Program(program, _shapes_of(program, function.inputs), outputs)

    try:
        file = trace()
        run, most = file.runner(), samples_to_check(file.traced)
        check(file, run, surrogate, samples, TOLERANCE, max_samples=most, kind=f"{KIND} program")
        function.limits = grid_limits(file, run, surrogate, samples)
        return trace() if function.limits else file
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

"""Trace a model and its normalisation as TorchScript, which libtorch loads without Python.

A trace records one path through the code. A network whose path depends on values is refused, and
the file raises an error for a size at which it was not found to agree with torch.
"""

from __future__ import annotations

import io
import warnings
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves
from torch.utils.weak import WeakIdKeyDictionary

from learners.deploy.agreement import TOLERANCE, GridLimits, check, grid_limits
from learners.deploy.torch_file import TorchFile
from learners.deploy.traced_outputs import output_names, repeatable_outputs
from learners.inference.physical import Batch, PhysicalModule, as_module
from learners.inference.surrogate import Surrogate
from workflow.data.plugins import shorten
from workflow.errors import ConfigError, DataError

KIND = "TorchScript"
TO_PYTHON = {
    "__array__",
    "__bool__",
    "__float__",
    "__index__",
    "__int__",
    "item",
    "numpy",
    "tolist",
}
TO_PYTHON |= {"allclose", "equal", "is_nonzero"}

_jit: Any = torch.jit  # PyTorch 2.16 has removed most of it


class Script(TorchFile):
    """A module of `torch.jit.trace`."""

    KEY = "torchscript"
    FORMAT = "billow torchscript 1"

    def _save(self, file: io.BytesIO, extra_files: dict[str, str]) -> None:
        with warnings.catch_warnings(action="ignore"):  # torch.jit is deprecated
            _jit.save(self.traced, file, _extra_files=extra_files)

    def _load(self, file: io.BytesIO) -> Any:
        with warnings.catch_warnings(action="ignore"):
            return _jit.load(file)


def require_torchscript() -> None:
    """Raise ConfigError if this PyTorch has no TorchScript."""
    if not all(hasattr(_jit, name) for name in ("trace", "script", "save", "load")):
        raise ConfigError(
            f"PyTorch {torch.__version__} has no TorchScript. A compiled solver can load "
            "--format pt2 through AOTInductor, and --format onnx through onnxruntime. For "
            "TorchScript, export with PyTorch 2.15 or earlier."
        )


def capture(
    surrogate: Surrogate, methods: Sequence[str], samples: Batch, *, any_grid: Collection[str] = ()
) -> Script:
    """Return the checked trace of a model, for any number of samples.

    The inputs in `any_grid` are (samples, channels, *grid) with a free grid.

    Raises:
        ConfigError: The model cannot be traced, or the trace does not agree with torch.
    """
    batch = {name: values.take(range(2), axis=0, mode="wrap") for name, values in samples.items()}
    outputs = repeatable_outputs(surrogate, methods, batch, KIND)
    try:
        function = as_module(surrogate, batch)
    except DataError as e:
        raise ConfigError(f"Cannot export to {KIND}: {e}") from e
    shapes: dict[str, list[int | None]] = {}
    for name in function.inputs:
        sizes = batch[name].shape[1:]
        undeclared = (sizes[0], *[None] * len(sizes[1:])) if name in any_grid else sizes
        shapes[name] = list(surrogate.model.needs()[name] or undeclared)
    example = tuple(torch.tensor(batch[name]) for name in function.inputs)

    def trace(limits: Mapping[str, GridLimits]) -> Script:
        with torch.no_grad(), warnings.catch_warnings(action="ignore"), function.symbolic_lengths():
            guarded = _Guarded(function, shapes, limits)
            traced = _jit.trace(guarded, example, check_trace=False)
        _follow_input(traced.graph)
        return Script(traced, shapes, output_names(outputs, function.inputs))

    try:
        with torch.no_grad(), warnings.catch_warnings(action="ignore"), _NoValuesInPython(example):
            function(*example)
        script = trace({})
        run = script.runner()
        check(script, run, surrogate, samples, TOLERANCE, kind=KIND)
        if limits := grid_limits(script, run, surrogate, samples):
            script = trace(limits)
    except ConfigError:
        raise
    except Exception as e:  # tracing runs the user's code
        reason = (str(e).strip() or type(e).__name__).splitlines()[-1]
        raise ConfigError(
            f"Cannot export {type(surrogate.network).__name__} to {KIND}: "
            f"{shorten(reason, 300).rstrip('.')}. Change the network, or use --format safetensors."
        ) from e
    return script


def _follow_input(graph: Any) -> None:
    """Move all that a trace has fixed to the CPU to the device of its first input."""
    torch._C._jit_pass_inline(graph)
    constants = graph.findAllNodes("prim::Constant")
    _, first, *_ = graph.inputs()
    with graph.insert_point_guard(next(iter(graph.nodes()))):
        device = graph.insert("prim::device", [first])
    for node in constants:
        value = node.output()
        if value.type().kind() == "DeviceObjType":
            value.replaceAllUsesWith(device)
        elif value.type().kind() == "TensorType" and torch.as_tensor(value.toIValue()).ndim:
            with graph.insert_point_guard(node):
                copy = graph.insertConstant(value.toIValue())
                value.replaceAllUsesWith(graph.insert("aten::to", [copy, device]))
    torch._C._jit_pass_dce(graph)


def _require_shape(x: Tensor, sizes: list[int], expected: str) -> Tensor:
    """Raise an error unless the sizes fit. Broadcasting would hide a missing axis."""
    fits = x.dim() == len(sizes)
    for axis in range(min(x.dim(), len(sizes))):
        fits = fits and (sizes[axis] < 0 or sizes[axis] == x.size(axis))
    if not fits:
        raise ValueError(expected + ", got " + str(x.size()))
    return x.contiguous()  # a Fortran array is strided, which `view` would refuse


def _require_grid(x: Tensor, least: list[int], swapped: list[int], expected: str) -> Tensor:
    """Raise an error if a sample is outside its `GridLimits`, whose shapes are joined here."""
    shape = list(x.size()[1:])
    fits = True
    for axis in range(len(least)):
        fits = fits and shape[axis] >= least[axis]
    for start in range(0, len(swapped), len(least)):
        fits = fits and shape != swapped[start : start + len(least)]
    if not fits:
        raise ValueError(expected + ", got " + str(shape))
    return x


class _Guarded(nn.Module):
    """Checks the shapes in scripted code, whose branches a trace keeps."""

    def __init__(
        self,
        function: PhysicalModule,
        shapes: Mapping[str, list[int | None]],
        limits: Mapping[str, GridLimits],
    ) -> None:
        super().__init__()
        self.function = function
        self._shapes = shapes
        self._limits = limits
        # In a list, as they are no submodules.
        self._require = [_jit.script(_require_shape), _jit.script(_require_grid)]

    def forward(self, *inputs: Tensor) -> Any:
        checked = []
        require_shape, require_grid = self._require
        for x, (name, shape) in zip(inputs, self._shapes.items(), strict=True):
            listed = ", ".join(str(size or "any") for size in ["batch", *shape])
            sizes = [-1, *(size or -1 for size in shape)]
            x = require_shape(x, sizes, f"'{name}' must have the shape ({listed})")
            if limits := self._limits.get(name):
                joined = [size for swapped in limits.swapped for size in swapped]
                x = require_grid(x, limits.least, joined, limits.describe(name))
            checked.append(x)
        return self.function(*checked)


class _NoValuesInPython(TorchFunctionMode):
    """Raises ValueError if Python reads values that depend on the inputs. A trace fixes them."""

    def __init__(self, inputs: Sequence[Tensor]) -> None:
        self._dependent = WeakIdKeyDictionary(dict.fromkeys(inputs))

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        given = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, Tensor)]
        if not any(tensor in self._dependent for tensor in given):
            return result
        name = getattr(func, "__name__", "")
        if name in TO_PYTHON:
            raise ValueError(
                "its Python code reads the values of a tensor, as in a branch on them or a NumPy "
                "call. Use torch.where, or put that part under torch.jit.script"
            )
        changed = args[:1] if name == "__setitem__" else ()
        for leaf in tree_leaves((result, changed)):
            if isinstance(leaf, Tensor):
                self._dependent[leaf] = None
        return result

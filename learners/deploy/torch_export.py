"""The use of `torch.export` that ONNX and .pt2 files share."""

from __future__ import annotations

import io
import logging
import re
import traceback
import warnings
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, redirect_stderr
from typing import Any

import torch
from torch import Tensor, nn
from torch.export import Dim, ExportedProgram
from torch.fx.experimental.symbolic_shapes import is_concrete_int

from learners.deploy.agreement import CHECKED_SAMPLES
from learners.deploy.traced_outputs import repeatable_outputs
from learners.inference.encodings import describe_layer
from learners.inference.physical import Batch, PhysicalModule, needed_inputs
from learners.inference.surrogate import Surrogate
from workflow.data.plugins import shorten
from workflow.errors import ConfigError

TRACED_SAMPLES = 5
MAX_BOUND = 1024


class TracedFunction(PhysicalModule):
    """Some methods of a model, as a function of the arrays that they need.

    Args:
        surrogate: The model.
        methods: Those to call.
        samples: Examples of its arrays.
        kind: Names the format in messages.

    Attributes:
        outputs: What it computes.
    """

    def __init__(
        self, surrogate: Surrogate, methods: Sequence[str], samples: Batch, kind: str
    ) -> None:
        rows = range(TRACED_SAMPLES)
        batch = {name: values.take(rows, axis=0, mode="wrap") for name, values in samples.items()}
        outputs = repeatable_outputs(surrogate, methods, batch, kind)
        super().__init__(surrogate, methods, needed_inputs(surrogate, methods, batch))
        self.outputs = outputs
        self._batch = batch
        self._batch_size: list[Any] = []  # only while it is traced
        self.warm_up(batch)

    def forward(self, *inputs: Tensor) -> Any:  # type: ignore[override]
        self._batch_size[:] = [inputs[0].shape[0]]
        first, *others = self.unchecked(dict(zip(self.inputs, inputs, strict=True))).values()
        self._batch_size.clear()
        return (first, *others) if others else first

    def export(self, any_grid: Collection[str]) -> ExportedProgram:
        """Trace it for any number of samples.

        The inputs in `any_grid` are (samples, channels, *grid) with a free grid, unless the model
        declares their shape.
        """
        needs = dict(self._surrogate.model.needs())
        for name in any_grid:
            values = self._batch[name]
            needs[name] = needs.get(name) or (*values.shape[1:2], *[None] * (values.ndim - 2))
        axes = tuple(
            {0: Dim.DYNAMIC}
            | {i: Dim.AUTO for i, size in enumerate(needs.get(name) or (), 1) if size is None}
            for name in self.inputs
        )
        example = tuple(torch.tensor(self._batch[name]) for name in self.inputs)
        with quiet(), self._tracing(), torch.no_grad():
            return torch.export.export(self, example, dynamic_shapes=(axes,))

    @contextmanager
    def _tracing(self) -> Iterator[None]:
        """Keep the number of samples symbolic, and fail in the layer that makes it a constant."""

        def require_symbolic(*_: Any) -> None:
            if self._batch_size and is_concrete_int(self._batch_size[0]):
                raise ValueError("it works for only one batch size, as a loop over samples does")

        with ExitStack() as stack:
            stack.enter_context(self.symbolic_lengths())
            for module in self.network.modules():
                if not isinstance(module, torch.jit.ScriptModule):
                    stack.enter_context(module.register_forward_hook(require_symbolic))
            yield


def samples_to_check(program: ExportedProgram) -> int:
    """A branch on the batch size leaves an upper bound, beyond which a graph may be wrong."""
    bounds = [int(r.upper) for r in program.range_constraints.values() if r.upper <= MAX_BOUND]
    return max([CHECKED_SAMPLES, *(bound + 1 for bound in bounds)])


def refusal(
    error: BaseException, network: nn.Module, kind: str, layers: Mapping[str, str]
) -> ConfigError:
    """Name the layer from the innermost module or graph node that an error passed through.

    `layers` has the layer of each node of an ONNX graph.
    """
    paths, path = {id(module): name for name, module in network.named_modules()}, ""
    while True:
        for frame, _ in traceback.walk_tb(error.__traceback__):
            path = paths.get(id(frame.f_locals.get("self")), path)
            if isinstance(node := frame.f_locals.get("node"), torch.fx.Node):
                for name, _ in node.meta.get("nn_module_stack", {}).values():
                    path = name.removeprefix("network.") if "network." in name else path
        if error.__cause__ is None:
            break
        error = error.__cause__
    reason = (str(error).strip() or type(error).__name__).splitlines()[0]
    if named := re.search(r"\bn\d+_", reason):
        path = layers.get(named[0], path)
    if "data-dependent" in reason:
        reason = "its control flow or shapes depend on the values of a tensor"
    layer = describe_layer(network, path if path in paths.values() else "")
    return ConfigError(
        f"Cannot export {layer} to {kind}: {shorten(reason, 300).rstrip('.')}. Change the layer, "
        "or use --format safetensors."
    )


@contextmanager
def quiet() -> Iterator[None]:
    """Hide the exporter's deprecation notices and the partial graphs that it prints on failure."""
    before = logging.root.manager.disable
    logging.disable(logging.ERROR)
    try:
        with warnings.catch_warnings(action="ignore"), redirect_stderr(io.StringIO()):
            yield
    finally:
        logging.disable(before)

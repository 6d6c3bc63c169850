"""Compile the `captured` functions of a learner's step with `torch.compile`.

Each graph is compared with its eager function before it is used. The step that needs a new graph
takes its result from that graph too, so a resumed run gets the bits of an unbroken one.
"""

from __future__ import annotations

import logging
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from learners.components.complex_values import as_real
from learners.networks import Graphs, seeded_rng
from learners.runtime.capture import current_step, taking_step
from learners.state.buffers import Buffers
from workflow.system.tracebacks import quoted_user_lines, shorten

log = logging.getLogger(__name__)

TOLERANCE = 0.05  # of a norm; the rounding of a well-trained model's small errors can come close
MOST_GRAPHS = 8  # of a function: one for each shape of a batch, with and without invalid cells
CALLS = 3  # of a new graph: a GPU warms up, records a CUDA graph, and replays it
NO_GRAPH: Final = "fail_on_recompile"  # torch's stance, which its error names

Function = Callable[..., Any]
Arguments = tuple[Any, ...]


class _Outcome(NamedTuple):
    """What a function gives a training step, as vectors."""

    result: Tensor
    gradient: Tensor
    change_of_buffers: Tensor
    change_of_arguments: Tensor


class _Refused(Exception):
    """The function cannot be compiled. The text follows "because"."""


class StepCompiler:
    """Runs captured functions for one learner. After any failure to compile one, all stay eager.

    Args:
        name: The learner's.
        part: What the functions compute, for the warning.

    Attributes:
        graphs: How many have been proven.
        refusal: Why nothing is compiled, or "".
    """

    def __init__(self, name: str, part: str) -> None:
        self._name = name
        self._part = part
        self._compiled: Function | None = None
        self.graphs = 0
        self.refusal = ""

    def check_batch(self, tensors: object) -> None:
        """Stay eager if each batch would need graphs of its own."""
        if isinstance(tensors, Graphs) and not self.refusal:
            self._refuse("its samples differ in size.")

    def __call__(self, function: Function, *arguments: Any) -> Any:
        """Return `function(*arguments)`, from a proven graph if there can be one."""
        try:
            if not self.refusal:
                return self._compiled_result(function, arguments)
        except _Refused as e:
            self._refuse(str(e))
        return _eagerly(function, *arguments)

    def _compiled_result(self, function: Function, arguments: Arguments) -> Any:
        try:
            return self._from_graph(function, *arguments)
        except _Refused:
            is_proven = self._add_graph(function, arguments)
        run = self._from_graph if is_proven else _eagerly
        return run(function, *arguments)

    def _from_graph(self, *call: Any) -> Any:
        try:
            if self._compiled is not None:
                with torch.compiler.set_stance(NO_GRAPH):
                    return self._compiled(*call)
        except RuntimeError as e:
            if NO_GRAPH not in str(e):
                raise
        raise _Refused("it depends on a Python value that changes with each call.")

    def _add_graph(self, function: Function, arguments: Arguments) -> bool:
        """Compile and prove a function for such arguments, unless these give no finite result."""
        if self.graphs == MOST_GRAPHS:
            raise _Refused(f"its batches or Python values need more than {MOST_GRAPHS} graphs.")
        expected = _outcome(partial(_eagerly, function), arguments)
        if not all(vector.isfinite().all() for vector in expected):
            return False
        self._compiled = self._compiled or _compile(expected.result.device)
        for run in (self._compiled, *[self._from_graph] * (CALLS - 1)):
            with warnings.catch_warnings(action="ignore"):  # the eager call has given its own
                found = _outcome(partial(run, function), arguments)
            for name, one, other in zip(_Outcome._fields, expected, found, strict=True):
                if not (one - other).norm() <= TOLERANCE * one.norm():
                    raise _Refused(f"its graph gives another {name.replace('_', ' ')}.")
        self.graphs += 1
        return True

    def _refuse(self, reason: str) -> None:
        self.refusal = reason
        log.warning(
            "%s: learners.compile: the %s runs eagerly, because %s", self._name, self._part, reason
        )


def backend(device: torch.device) -> dict[str, Any]:
    """Return the settings of `torch.compile`, with which it draws the eager random numbers."""
    options = {
        "fallback_random": True,
        "size_asserts": False,  # which cost a call for each tensor; the proof covers them
        "triton.cudagraphs": device.type == "cuda",
    }
    return {"options": options}


def _compile(device: torch.device) -> Function:
    def call(function: Function, *arguments: Any) -> Any:
        return function(*arguments)

    call.__code__ = call.__code__.replace()  # torch keeps and limits the graphs by code object
    return torch.compile(call, fullgraph=True, dynamic=False, **backend(device))


def _eagerly(function: Function, *arguments: Any) -> Any:
    with taking_step(current_step()):  # so that no part of it is captured
        return function(*arguments)


def _outcome(function: Function, arguments: Arguments) -> _Outcome:
    """Call and differentiate a function, without a trace in its arguments or the generators."""
    leaves = tree_leaves(arguments)
    network = nn.ModuleList(leaf for leaf in leaves if isinstance(leaf, nn.Module))
    given = [leaf for leaf in leaves if isinstance(leaf, Tensor)]
    device = [*network.parameters(), *given][0].device
    buffers = Buffers(network)
    of_buffers = torch.empty(buffers.size, device=device)
    try:
        with (
            _restored([*network.parameters(), *given], leaves) as changes,
            buffers.preserved(of_buffers),
            seeded_rng(0, device),
        ):
            result = function(*arguments)
            values = _joined(tree_leaves(result), device)
            gradients = _gradients(result, network)
    except _Refused:
        raise
    except Exception as e:  # an error of the model itself recurs in the eager step
        raise _Refused(_cause(e)) from e
    return _Outcome(values, _joined(gradients, device), of_buffers, _joined(changes, device))


def _gradients(result: Any, network: nn.Module) -> Iterable[Tensor]:
    """Return those of a loss, which is a tensor or has the term "total"."""
    total = result.get("total") if isinstance(result, Mapping) else result
    if not (isinstance(total, Tensor) and total.requires_grad):
        return ()
    parameters = [parameter for parameter in network.parameters() if parameter.requires_grad]
    return torch.autograd.grad(total, parameters, materialize_grads=True)


@contextmanager
def _restored(tensors: Iterable[Tensor], others: Iterable[object]) -> Iterator[list[Tensor]]:
    """Undo changes to the tensors, and to any generators. Yield a list that gets the former."""
    writable = [tensor.data for tensor in tensors if 0 not in tensor.stride()]
    before = [tensor.clone() for tensor in writable]
    states = {one: one.get_state() for one in others if isinstance(one, torch.Generator)}
    changes: list[Tensor] = []
    try:
        yield changes
    finally:
        for tensor, old in zip(writable, before, strict=True):
            if tensor.is_floating_point() or tensor.is_complex():
                changes.append((tensor - old).where(old.isfinite(), 0))
            tensor.copy_(old)
        for generator, state in states.items():
            generator.set_state(state)


def _joined(values: Iterable[object], device: torch.device) -> Tensor:
    tensors = [as_real(x.detach().to_dense()) for x in values if isinstance(x, Tensor)]
    vectors = [tensor.flatten().to(device, torch.float32) for tensor in tensors]
    return torch.cat([torch.zeros(0, device=device), *vectors])


def _cause(error: Exception) -> str:
    """Return the first line of an error, and the user's line of code if torch quotes one."""
    headline = shorten(str(error).strip().partition("\n")[0])
    return "\n".join([f"it cannot be captured: {headline}", *quoted_user_lines(str(error))[-1:]])

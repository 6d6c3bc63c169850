"""Compile a learner's `captured` loss and its gradient with `torch.compile`.

Each graph is compared with the eager loss before it is used. The step that needs a new graph takes
its result from that graph too, so a resumed run gets the bits of an unbroken one.
"""

from __future__ import annotations

import logging
import warnings
from collections.abc import Iterable
from functools import partial
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from learners.components.complex_values import as_real
from learners.networks import Graphs, checked_terms, seeded_rng
from learners.replica.side_effects import parameters_preserved
from learners.runtime.capture import Loss, capturing_with
from learners.state.buffers import Buffers
from workflow.system.tracebacks import quoted_user_lines, shorten

log = logging.getLogger(__name__)

TOLERANCE = 0.05  # of a norm; the rounding of a well-trained model's small errors can come close
MOST_GRAPHS = 8  # one for each shape of a batch, with and without invalid cells
CALLS = 3  # of a new graph: a GPU warms up, records a CUDA graph, and replays it
NO_GRAPH: Final = "fail_on_recompile"  # torch's stance, which its error names


class _Outcome(NamedTuple):
    """What a loss gives a training step, as vectors."""

    loss: Tensor
    gradient: Tensor
    change_of_buffers: Tensor


class _Refused(Exception):
    """The loss cannot be compiled. The text follows "because"."""


class LossCompiler:
    """Runs the loss of one learner. After any failure to compile it, it stays eager.

    Attributes:
        graphs: How many have been proven.
        refusal: Why the loss is not compiled, or "".
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._compiled: Loss | None = None
        self.graphs = 0
        self.refusal = ""

    def check_batch(self, tensors: object) -> None:
        """Stay eager if each batch would need graphs of its own."""
        if isinstance(tensors, Graphs) and not self.refusal:
            self._refuse("its samples differ in size.")

    def __call__(self, loss: Loss, network: nn.Module, *arguments: Any) -> Any:
        """Return `loss(network, *arguments)`, from a proven graph if there can be one."""
        with capturing_with(None):  # of any part of this loss
            try:
                if not self.refusal:
                    return self._compiled_terms(loss, network, arguments)
            except _Refused as e:
                self._refuse(str(e))
            return loss(network, *arguments)

    def _compiled_terms(self, loss: Loss, network: nn.Module, arguments: tuple[Any, ...]) -> Any:
        try:
            return self._from_graph(loss, network, *arguments)
        except _Refused:
            is_proven = self._add_graph(loss, network, arguments)
        if is_proven:
            return self._from_graph(loss, network, *arguments)
        return loss(network, *arguments)

    def _from_graph(self, *call: Any) -> Any:
        try:
            if self._compiled is not None:
                with torch.compiler.set_stance(NO_GRAPH):
                    return self._compiled(*call)
        except RuntimeError as e:
            if NO_GRAPH not in str(e):
                raise
        raise _Refused("it depends on a Python value that changes with each call.")

    def _add_graph(self, loss: Loss, network: nn.Module, arguments: tuple[Any, ...]) -> bool:
        """Compile and prove the loss for such arguments, unless these give no finite result."""
        if self.graphs == MOST_GRAPHS:
            raise _Refused(f"its batches or Python values need more than {MOST_GRAPHS} graphs.")
        expected = _outcome(loss, network, arguments)
        if not all(vector.isfinite().all() for vector in expected):
            return False
        self._compiled = self._compiled or _compile(expected.gradient.device)
        for run in (self._compiled, *[self._from_graph] * (CALLS - 1)):
            with warnings.catch_warnings(action="ignore"):  # the eager loss has given its own
                found = _outcome(partial(run, loss), network, arguments)
            for name, one, other in zip(_Outcome._fields, expected, found, strict=True):
                if not (one - other).norm() <= TOLERANCE * one.norm():
                    raise _Refused(f"its graph gives another {name.replace('_', ' ')}.")
        self.graphs += 1
        return True

    def _refuse(self, reason: str) -> None:
        self.refusal = reason
        log.warning("%s: learners.compile: the step runs eagerly, because %s", self._name, reason)


def backend(device: torch.device) -> dict[str, Any]:
    """Return the settings of `torch.compile`, with which it draws the eager random numbers."""
    return {"options": {"fallback_random": True, "triton.cudagraphs": device.type == "cuda"}}


def _compile(device: torch.device) -> Loss:
    def call(loss: Loss, *arguments: Any) -> Any:
        return loss(*arguments)

    call.__code__ = call.__code__.replace()  # torch keeps and limits the graphs by code object
    return torch.compile(call, fullgraph=True, dynamic=False, **backend(device))


def _outcome(loss: Loss, network: nn.Module, arguments: tuple[Any, ...]) -> _Outcome:
    """Differentiate a loss, without a trace in the network, its arguments or the generators."""
    parameters = [parameter for parameter in network.parameters() if parameter.requires_grad]
    device = next(network.parameters()).device
    buffers = Buffers(network)
    changes = torch.empty(buffers.size, device=device)
    arguments = tree_map_only(Tensor, torch.clone, arguments)
    arguments = tree_map_only(torch.Generator, torch.Generator.clone_state, arguments)
    try:
        with parameters_preserved(network), buffers.preserved(changes), seeded_rng(0, device):
            terms = checked_terms(loss(network, *arguments))
            gradients = torch.autograd.grad(terms["total"], parameters, materialize_grads=True)
    except _Refused:
        raise
    except Exception as e:  # an error of the model itself recurs in the eager step
        raise _Refused(_cause(e)) from e
    return _Outcome(_joined(terms.values()), _joined(gradients), changes)


def _joined(tensors: Iterable[Tensor]) -> Tensor:
    return torch.cat([as_real(x.detach().to_dense()).flatten().float() for x in tensors])


def _cause(error: Exception) -> str:
    """Return the first line of an error, and the user's line of code if torch quotes one."""
    headline = shorten(str(error).strip().partition("\n")[0])
    return "\n".join([f"it cannot be captured: {headline}", *quoted_user_lines(str(error))[-1:]])

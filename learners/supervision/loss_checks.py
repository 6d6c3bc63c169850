"""Examine a user's loss: how invalid cells dilute it, and whether it fits its target."""

from __future__ import annotations

import copy
import logging
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from learners.networks import checked_terms, infer, seeded_rng
from workflow.errors import ConfigError

log = logging.getLogger(__name__)

CHECKED_BATCHES = 16  # at the start, whose targets are compared with the loss and the last layer
POWERS = (0.0, 0.5, 1.0)  # of sums and ratios, of roots of means, and of means
RESHAPES = {"View", "UnsafeView", "Squeeze", "Unsqueeze", "Permute", "Transpose", "Slice"}
RESHAPES |= {"ReshapeAlias", "Alias", "Clone", "ToCopy"}
RANGES = {  # of the operations that can end a network, by their names in autograd
    "Relu": (0.0, math.inf),
    "Softplus": (0.0, math.inf),
    "Exp": (0.0, math.inf),
    "Abs": (0.0, math.inf),
    "Sigmoid": (0.0, 1.0),
    "Softmax": (0.0, 1.0),
    "Tanh": (-1.0, 1.0),
}
EXCESS = 0.1  # of a target's RMS, that may lie outside such a range, as noise does
LOSS_NODES = 64  # of the autograd graph, that are searched for a loss on labels
COUNTS_INVALID = (
    "the loss counts invalid cells as exact, so it is too low. Give it a context, and average it "
    "over context.valid."
)
KEEP_RAW = "If it holds labels or bounded values, set transforms.normaliser.raw=[{name}]."


@dataclass
class LossFindings:
    """What a process has learned about the loss of a network.

    Attributes:
        batches: How many have been checked.
        has_warned: One warning is enough.
        dilutions: See `find_dilutions`.
    """

    batches: int = 0
    has_warned: bool = False
    dilutions: Mapping[str, Dilution] | None = None

    def undiluted(
        self, loss: Callable[..., Any], terms: dict[str, Tensor], target: Tensor, valid: Tensor
    ) -> dict[str, Tensor]:
        """Return the terms that a loss would give on the valid cells alone."""
        if self.dilutions is None:
            if valid.all():
                return terms
            checked_terms(terms)
            self.dilutions = find_dilutions(loss, target)
        if not self.dilutions:
            self.warn(COUNTS_INVALID)
        share = valid.sum().clamp(min=1) / valid.numel()
        corrected = dict(terms)
        for name in terms.keys() & self.dilutions.keys():
            power, offset = self.dilutions[name]
            if not power:  # the offset of a sum grows with the batch
                offset *= valid.numel()
            corrected[name] = (terms[name] - offset * (1 - share)) / share**power
        return corrected

    def is_due(self, output: Tensor, target: Tensor) -> bool:
        """Return whether to check a batch, which makes a GPU wait."""
        if torch.compiler.is_compiling():  # the eager proof of a graph has checked its batch
            return False
        if self.has_warned or self.batches >= CHECKED_BATCHES or not output.requires_grad:
            return False
        self.batches += 1
        return type(target) is Tensor and not target.is_meta

    def refuse(self, text: str) -> None:
        """Raise ConfigError, unless the text is empty."""
        if text:
            raise ConfigError(f"learners.model: {text}")

    def warn(self, text: str) -> None:
        """Log the first text that is not empty."""
        if text and not self.has_warned:
            self.has_warned = True
            log.warning("learners.model: %s", text)


class Dilution(NamedTuple):
    """How a term changes if only a `share` of the cells is valid, and the others are 0.

    It becomes `term * share**power + offset * (1 - share)`. A sum has the power 0, and its offset
    is that of each cell.
    """

    power: float = 0.0
    offset: float = 0.0


def find_dilutions(loss: Callable[..., Any], like: Tensor) -> dict[str, Dilution]:
    """Try a loss on made-up fields of this shape, with and without as many invalid cells again.

    The result does not depend on the data, so it is the same in all learners. It is empty if the
    loss refuses such fields.
    """
    generator = torch.Generator().manual_seed(0)
    pair = (0.25 + torch.rand(2, *like.shape, generator=generator) / 2).to(like)
    trial = copy.deepcopy(loss) if isinstance(loss, nn.Module) else loss  # it may have buffers

    def terms(fields: Tensor) -> dict[str, float]:
        try:
            with seeded_rng(0, like.device):
                result = infer(lambda: trial(*fields.clone()))
        except Exception:  # users' code can raise anything
            return {}
        named = result if isinstance(result, Mapping) else {"total": result}
        return {name: float(term.detach()) for name, term in named.items()}

    zeros = torch.zeros_like(pair)
    first_half = torch.arange(like.shape[-1], device=like.device) < like.shape[-1] / 2
    wholes, offsets = terms(pair), terms(zeros)
    halves = terms(torch.cat([pair, zeros], dim=-1))
    if not halves:  # the grid is fixed, but further samples still tell a sum from a mean
        twice, padded = (terms(torch.cat([pair, more], dim=1)) for more in (pair, zeros))
        sums = [name for name in twice if abs(twice[name]) > 1.2 * abs(wholes[name])]
        halves = terms(pair * first_half) | {name: padded[name] for name in sums}
    found = {}
    for name in wholes.keys() & halves.keys():
        whole, half, offset = wholes[name], halves[name], offsets.get(name, 0.0)
        expected = {Dilution(power): whole * 0.5**power for power in POWERS}
        if offset and math.isfinite(offset):  # as in a cross-entropy
            expected[Dilution(1.0, offset)] = (whole + offset) / 2
            expected[Dilution(0.0, offset / like.numel())] = whole + offset
        found[name] = min(expected, key=lambda option: abs(expected[option] - half))
    return found


def unreachable_target(output: Tensor, target: Tensor, name: str) -> str:
    """Return a complaint if the network's last operation cannot give the target's values, or ""."""
    node = output.grad_fn
    while node is not None and _operation(node) in RESHAPES:
        node = node.next_functions[0][0]
    if node is None or _operation(node) not in RANGES:
        return ""
    low, high = RANGES[_operation(node)]
    if _lies_within(target, low, high):
        return ""
    return (
        f"the network ends in {_operation(node).lower()}, which gives values from {low:g} to "
        f"{high:g}, but {_extent(target, name)}. {KEEP_RAW.format(name=name)}"
    )


def unfit_labels(operation: str, target: Tensor, name: str) -> str:
    """Return a complaint if a loss of this name needs labels that the target lacks, or ""."""
    plain = operation.lower().replace("_", "")
    takes_shares = any(part in plain for part in ("bce", "crossentropy", "kldiv"))
    takes_classes = "nllloss" in plain and not any(part in plain for part in ("gauss", "poisson"))
    if not (takes_shares or takes_classes) or not target.is_floating_point():
        return ""
    if takes_shares and _lies_within(target, 0, 1):
        return ""
    if takes_classes and bool((target == target.round()).all()):
        return ""
    wanted = "labels between 0 and 1" if takes_shares else "whole numbers as labels"
    advice = KEEP_RAW.format(name=name)
    return f"the loss {operation} needs {wanted}, but {_extent(target, name)}. {advice}"


def loss_operations(total: object, output: Tensor) -> list[str]:
    """Return the names of the operations between a loss and the network's output."""
    nodes: list[Any] = [getattr(total, "grad_fn", None)]
    found: list[str] = []
    while nodes and len(found) < LOSS_NODES:
        node = nodes.pop(0)
        if node is not None and node is not output.grad_fn:
            found.append(_operation(node))
            nodes += [earlier for earlier, _ in node.next_functions]
    return found


def _operation(node: Any) -> str:
    return str(node.name()).partition("Backward")[0]


def _lies_within(target: Tensor, low: float, high: float) -> bool:
    values = target.detach().float().nan_to_num()
    return bool((values - values.clamp(low, high)).norm() <= EXCESS * values.norm())


def _extent(target: Tensor, name: str) -> str:
    return f"the normalised '{name}' ranges from {target.min():.3g} to {target.max():.3g}"

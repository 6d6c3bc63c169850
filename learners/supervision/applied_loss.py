"""Apply the loss of `Supervised` to an output, without its invalid cells and with checks."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from learners.components.losses import RelativeError, RootMeanSquareError
from learners.components.score_units import can_convert, convert, in_score_units
from learners.context import LossContext
from learners.supervision.loss_checks import (
    COUNTS_INVALID,
    LossFindings,
    loss_operations,
    unfit_labels,
    unreachable_target,
)
from workflow.data.plugins import Call
from workflow.errors import ConfigError, DataError
from workflow.scoring.score_units import Units

LOSS = "billow_loss"  # attribute of the network that holds the loss
FINDINGS = "billow_loss_findings"  # and what is known of it
MEAN_ERRORS = (nn.functional.mse_loss, nn.functional.l1_loss)


class NetworkWithLoss(nn.Module):
    """A network and a loss module that has parameters or buffers of its own."""

    def __init__(self, network: nn.Module, loss: nn.Module) -> None:
        super().__init__()
        self.network = network
        self.add_module(LOSS, loss)

    def forward(self, *inputs: Tensor, **keywords: Any) -> Any:
        return self.network(*inputs, **keywords)


@dataclass(frozen=True)
class AppliedLoss:
    """The loss of a model. Its instance is an attribute of the network.

    Attributes:
        loss, target: As in `Supervised`.
        network: The network's `use`, for errors.
    """

    loss: Call | None
    target: str
    network: str

    def terms(
        self,
        network: nn.Module,
        output: Tensor,
        target: Tensor,
        valid: Tensor | None,
        keywords: Mapping[str, LossContext],
        as_trained: Callable[[], dict[str, Tensor]] | None = None,
    ) -> dict[str, Tensor]:
        """Apply the loss. `valid` marks the cells of `target` that count; None means all."""
        if self.needs_equal_shapes(output, target):
            self.check_shape(output, target)

        def terms_in(units: Units) -> dict[str, Tensor]:
            guess, truth = (convert(units, self.target, tensor) for tensor in (output, target))
            if units and valid is not None:
                truth = truth * valid
            contexts = {name: context.in_units(units) for name, context in keywords.items()}
            return self.apply(network, guess, truth, valid, contexts)

        if self._takes_any_units(network, output, target):
            return in_score_units(terms_in, as_trained)
        return terms_in({})

    def _takes_any_units(self, network: nn.Module, output: Tensor, target: Tensor) -> bool:
        """Return whether the loss only compares two arrays that are in the target's units."""
        is_comparison = output.shape == target.shape and not isinstance(network, NetworkWithLoss)
        return is_comparison and target.is_floating_point() and can_convert(self.target, target)

    def apply(
        self,
        network: nn.Module,
        output: Tensor,
        target: Tensor,
        valid: Tensor | None,
        keywords: Mapping[str, LossContext],
    ) -> dict[str, Tensor]:
        """Like `terms`, in the units that the tensors have."""
        loss = getattr(network, LOSS)
        if not hasattr(network, FINDINGS):
            setattr(network, FINDINGS, LossFindings())
        findings: LossFindings = getattr(network, FINDINGS)
        checked = output if findings.is_due(output, target) and not keywords else None
        if checked is not None:
            is_known = self.is_of_torch or type(loss) in (RelativeError, RootMeanSquareError)
            report = findings.refuse if is_known else findings.warn  # others may rescale the target
            report(unreachable_target(checked, target, self.target))
            if self.loss is not None and self.is_of_torch:  # before it can raise
                report(unfit_labels(self.loss.use.rpartition(":")[2], target, self.target))
        # A context describes all samples, so none may be left out. It has the mask instead.
        if valid is not None and (output.shape == target.shape or not keywords):
            output, target = self._without_invalid_cells(output, target, valid)
            if type(loss) in (RelativeError, RootMeanSquareError):
                return {"total": loss(output, target, valid)}
            if self._has_mean_error(loss):
                return {"total": loss(output, target) * (valid.numel() / valid.sum().clamp(min=1))}
        result = loss(output, target, **keywords)
        terms = dict(result) if isinstance(result, Mapping) else {"total": result}
        if checked is not None and not self.is_of_torch:
            for operation in loss_operations(terms.get("total"), checked):
                findings.warn(unfit_labels(operation, target, self.target))
        if valid is not None and any(not context.knows_valid for context in keywords.values()):
            findings.warn(COUNTS_INVALID)
        elif valid is not None and output.shape == target.shape and not keywords:
            terms = findings.undiluted(loss, terms, target, valid)
        if not target.numel():  # the mean over empty samples is NaN, which signals divergence
            return {name: term.nan_to_num(0) for name, term in terms.items()}
        return terms

    @property
    def is_of_torch(self) -> bool:
        """Whether it is one of torch's own losses."""
        if self.loss is None or self.loss.use.startswith("torch."):
            return True
        return type(self.loss.target).__module__ == nn.modules.loss.__name__

    def _has_mean_error(self, loss: object) -> bool:
        """Return whether the loss is one of torch's means that are 0 without errors."""
        if isinstance(loss, nn.MSELoss | nn.L1Loss | nn.SmoothL1Loss | nn.HuberLoss):
            return self.is_of_torch and loss.reduction == "mean"
        return loss in MEAN_ERRORS

    def needs_equal_shapes(self, output: Tensor, target: Tensor) -> bool:
        """Return whether different shapes would be a mistake.

        Torch's losses would broadcast, except over class labels. A user's loss may expect more,
        such as mean and variance, or less, such as the interior of a grid, but not the same size in
        another shape.
        """
        if output.numel() == target.numel() > 0:
            return True
        is_label = self.loss and not target.is_floating_point() and output.ndim > target.ndim
        return self.is_of_torch and not is_label

    def _without_invalid_cells(
        self, output: Tensor, target: Tensor, valid: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Give invalid cells no error or, if the shapes differ, leave out their whole samples."""
        if output.shape == target.shape:
            return torch.where(valid, output, target), target
        complete = valid.flatten(1).all(dim=1)
        if not complete.any():
            raise DataError(
                f"'{self.target}' has invalid cells, which the loss can skip only if the "
                "output has the same shape. Fill them in a transform."
            )
        return output[complete], target[complete]

    def check_shape(self, output: Tensor, target: Tensor) -> None:
        """Raise ConfigError if the shapes differ."""
        if output.shape != target.shape:
            raise ConfigError(
                f"learners.model.network: '{self.network}' returned shape "
                f"{tuple(output.shape)}, but '{self.target}' has shape {tuple(target.shape)}."
            )

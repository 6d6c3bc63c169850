"""Train any `torch.nn.Module` to map input arrays to a target array."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor, nn

from learners.compiled import unwrap_compiled
from workflow.errors import ConfigError
from workflow.plugins import Call

LOSS = "billow_loss"  # attribute of the network that holds the loss


@dataclass(frozen=True, kw_only=True)
class Supervised:
    """A model that minimises `loss(network(*inputs), target)`.

    Attributes:
        network: A module class, or a function that returns a module, with its arguments.
        loss: A function or class, with its arguments; the mean squared error by default. It
            returns a mean over the rows, or named terms that include "total". The parameters of a
            loss module are trained and saved with the network.
        inputs: Sample arrays to pass to `forward`, in order.
        target: The sample array to predict.
        collate: A function that combines a list of samples, each a dict of tensors, into a batch.
            Samples may then differ in size and keep their integer types. `inputs` and `target`
            name entries of its result.
        arrays: The sample arrays that `collate` receives; by default `inputs` and `target`.
        autocast: Run `forward` in this precision. Weights and loss stay float32.
        init_from: File or run folder with the initial weights; see `learners.pretrained`.
        device: "auto" uses the learner's GPU if it has one.
    """

    network: Call
    loss: Call | None = None
    inputs: tuple[str, ...] = ("input",)
    target: str = "target"
    autocast: Literal["bfloat16", "bf16"] | None = None
    init_from: str | None = None
    device: Literal["auto", "cpu"] = "auto"
    collate: Call | None = None
    arrays: tuple[str, ...] | None = None

    def __post_init__(self) -> None:
        if not self.inputs:
            raise ConfigError("inputs must name at least one array.")
        if self.arrays is not None and (self.collate is None or not self.arrays):
            raise ConfigError("arrays must name at least one array, and requires collate.")
        for name in ("network", "loss", "collate"):  # Python callers may pass the object itself
            if (value := getattr(self, name)) is not None:
                object.__setattr__(self, name, Call.of(value, name))

    def needs(self) -> Mapping[str, None]:
        return dict.fromkeys(self.arrays or (*self.inputs, self.target))

    def build(self) -> nn.Module:
        network = self.network()
        if not isinstance(network, nn.Module):
            raise ConfigError(
                f"learners.model.network: '{self.network.use}' must give a torch.nn.Module, got "
                f"{type(network).__name__}."
            )
        network = unwrap_compiled(network)
        loss = nn.functional.mse_loss if self.loss is None else self.loss.resolve()
        loss = unwrap_compiled(loss) if isinstance(loss, nn.Module) else loss
        if isinstance(loss, nn.Module) and [*loss.parameters(), *loss.buffers()]:
            return NetworkWithLoss(network, loss)
        vars(network)[LOSS] = loss  # not as a submodule, which nn.Sequential would call
        return network

    def predict(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return {target: the network's output (rows, ...)}."""
        inputs = [arrays[name] for name in self.inputs]
        if self.autocast:
            with torch.autocast(inputs[0].device.type, torch.bfloat16):
                output = network(*inputs)
        else:
            output = network(*inputs)
        if not isinstance(output, Tensor):
            raise ConfigError(
                f"learners.model.network: '{self.network.use}' must return one tensor, got "
                f"{type(output).__name__}."
            )
        return {self.target: output.float() if output.is_floating_point() else output}

    def losses(
        self, network: nn.Module, arrays: Mapping[str, Tensor], generator: torch.Generator | None
    ) -> dict[str, Tensor]:
        output, target = self.predict(network, arrays)[self.target], arrays[self.target]
        # Torch's losses would broadcast. A user's loss may expect more, such as mean and variance,
        # or less, such as the interior of a grid. The same size in another shape is a mistake.
        if output.shape != target.shape and (
            self.loss is None
            or self.loss.use.startswith("torch.")
            or output.numel() == target.numel()
        ):
            raise ConfigError(
                f"learners.model.network: '{self.network.use}' returned shape "
                f"{tuple(output.shape)}, but '{self.target}' has shape {tuple(target.shape)}."
            )
        terms = getattr(network, LOSS)(output, target)
        return dict(terms) if isinstance(terms, Mapping) else {"total": terms}


class NetworkWithLoss(nn.Module):
    """A network and a loss module that has parameters or buffers of its own."""

    def __init__(self, network: nn.Module, loss: nn.Module) -> None:
        super().__init__()
        self.network = network
        self.add_module(LOSS, loss)

    def forward(self, *inputs: Tensor) -> Any:
        return self.network(*inputs)

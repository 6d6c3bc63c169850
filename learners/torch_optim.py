"""Use `torch.optim` optimizers and learning-rate schedulers as optimizer plug-ins."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import lr_scheduler

from learners.optimizers import SGD, Adam, clip_by_norm, parameter_groups
from learners.protocols import FollowsSteps, Optimizer
from workflow.data import plugins
from workflow.data.abilities.model_abilities import supports
from workflow.data.plugins import Call, signature_of
from workflow.errors import ConfigError

UNSUPPORTED = {
    torch.optim.LBFGS: "evaluates the loss several times per step, but learners aggregate one "
    "gradient. Use a first-order optimizer such as torch.optim:AdamW",
    torch.optim.SparseAdam: "needs sparse gradients, but aggregated gradients are dense. Use "
    "torch.optim:Adam",
    lr_scheduler.ReduceLROnPlateau: "depends on the validation loss, which is computed "
    "asynchronously. Use a schedule that depends on the step, such as CosineAnnealingLR",
}


@dataclass(frozen=True, kw_only=True)
class TorchOptimizer:
    """The plug-in behind `optimizer: {use: "torch.optim:AdamW", ...}`.

    Attributes:
        optimizer: An optimizer class, or a function of the parameters, with its arguments.
        clip_norm: Maximum Euclidean norm of the update, or None for no clipping.
        parts: Learning-rate multipliers by module name.
    """

    optimizer: Call
    clip_norm: float | None = None
    parts: Mapping[str, float] = field(default_factory=dict)

    def __post_init__(self) -> None:
        _check_supported(self.optimizer)
        if any(x is not None and x <= 0 for x in (self.clip_norm, *self.parts.values())):
            raise ConfigError("clip_norm and the factors in parts must be positive.")
        if self.parts and "lr" not in self.optimizer.arguments:
            raise ConfigError("parts requires lr.")

    def for_batch_size(self, batch_size: int) -> TorchOptimizer:
        return self

    def build(self, parameters: Mapping[str, nn.Parameter]) -> Any:
        given = self.optimizer.arguments
        # Fused SGD fails if a parameter gets its first gradient later than the others.
        fused = (
            self.optimizer.target in (torch.optim.Adam, torch.optim.AdamW)
            and not given.keys() & {"fused", "foreach", "differentiable"}
            and all(p.is_floating_point() and p.is_contiguous() for p in parameters.values())
        )
        groups: Any = parameter_groups(parameters, given["lr"], self.parts) if self.parts else None
        return self.optimizer(groups or [*parameters.values()], **{"fused": True} if fused else {})

    def clip(self, values: Tensor) -> Tensor:
        return clip_by_norm(values, self.clip_norm)


@dataclass(frozen=True, kw_only=True)
class Scheduled:
    """An optimizer plug-in combined with `learners.schedule`.

    Attributes:
        steps: The number of steps after which the rate stays as it is, if any.
    """

    optimizer: Optimizer
    schedule: Call
    steps: int | None = None

    def for_batch_size(self, batch_size: int) -> Scheduled:
        return replace(self, optimizer=self.optimizer.for_batch_size(batch_size))

    def build(self, parameters: Mapping[str, nn.Parameter]) -> ScheduledOptimizer:
        plugin: Any = self.optimizer
        built: Any = plugin.build(parameters)
        if type(plugin) is Adam:
            built = torch.optim.AdamW(
                built.param_groups,
                betas=plugin.betas,
                eps=plugin.eps,
                weight_decay=plugin.weight_decay,
                fused=all(map(plugin.fuses, parameters.values())) or None,
            )
        elif type(plugin) is SGD:
            built = torch.optim.SGD(
                built.param_groups, momentum=plugin.momentum, weight_decay=plugin.weight_decay
            )
        try:
            if supports(built, FollowsSteps) or has_scheduler(built):
                raise ConfigError("the optimizer already has a schedule. Remove one of the two.")
            return ScheduledOptimizer(built, _scheduler(self.schedule, built), self.steps)
        except (ConfigError, TypeError, ValueError, KeyError) as e:
            raise ConfigError(f"learners.schedule: {e}") from e

    def rates(self, steps: int) -> Iterator[float]:
        """Yield the learning rate of each step, as a network of one parameter would get it."""
        built = self.build({"weight": nn.Parameter(torch.zeros(1, 1))})
        for step in range(steps):
            built.at(step)
            yield float(built.param_groups[0]["lr"])

    def clip(self, values: Tensor) -> Tensor:
        return self.optimizer.clip(values)


class ScheduledOptimizer:
    """A torch optimizer whose scheduler has taken n steps when training step n is applied."""

    def __init__(self, optimizer: Any, scheduler: Any, steps: int | None = None) -> None:
        self.state, self.param_groups = optimizer.state, optimizer.param_groups
        self._optimizer, self._scheduler, self._position = optimizer, scheduler, 0
        self._held_after = steps or getattr(scheduler, "total_steps", None)  # as in OneCycleLR
        optimizer._opt_called = True  # or torch warns when a restored schedule catches up

    def at(self, step: int) -> None:
        """Advance to a training step. A finite schedule keeps its last rate."""
        step = min(step, self._held_after - 1) if self._held_after else step
        while self._position < step:
            self._scheduler.step()
            self._position += 1

    def step(self) -> None:
        self._optimizer.step()


class InverseSquareRoot(lr_scheduler.LRScheduler):
    """Divide the learning rate by sqrt(1 + step / timescale).

    It needs no length of the run, and with `learners.ema` it suits a stop at any step.

    Args:
        optimizer: The optimizer.
        timescale: In steps. The rate is halved after three times as many.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, timescale: float = 100) -> None:
        if not timescale > 0:
            raise ConfigError(f"InverseSquareRoot.timescale must be positive, got {timescale}.")
        self.timescale = timescale
        super().__init__(optimizer)

    def get_lr(self) -> list[float | Tensor]:
        """Return the rate of each parameter group."""
        return [lr / math.sqrt(1 + self.last_epoch / self.timescale) for lr in self.base_lrs]


def has_scheduler(optimizer: Any) -> bool:
    """Return whether a torch scheduler is attached to an optimizer."""
    return any("initial_lr" in group for group in getattr(optimizer, "param_groups", ()))


def from_config(spec: Mapping[str, Any], where: str) -> Any:
    """Build a TorchOptimizer from an optimizer's `use`, its arguments, `clip_norm` and `parts`."""
    own = {key: spec[key] for key in ("clip_norm", "parts") if key in spec}
    call = Call.of({key: value for key, value in spec.items() if key not in own}, where)
    return plugins.construct(TorchOptimizer, {"optimizer": call, **own}, where)


def _scheduler(call: Call, optimizer: Any) -> Any:
    _check_supported(call)
    if inner := call.arguments.get("schedulers"):  # SequentialLR and ChainedScheduler
        return call(optimizer=optimizer, schedulers=[_scheduler(c, optimizer) for c in inner])
    scheduler = call(optimizer)
    if not callable(getattr(scheduler, "step", None)):
        raise ConfigError(f"'{call.use}' must give a scheduler, got {type(scheduler).__name__}.")
    signature_of(scheduler.step).bind()
    return scheduler


def _check_supported(call: Call) -> None:
    for kind, reason in UNSUPPORTED.items():
        if isinstance(call.target, type) and issubclass(call.target, kind):
            raise ConfigError(f"{kind.__name__} {reason}.")

"""Optimizer plug-ins. Each clips the update that all learners agreed on, then takes its step."""

from __future__ import annotations

import dataclasses
import math
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor
from torch.optim.adamw import adamw
from torch.optim.sgd import sgd

from workflow.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class Adam:
    """Adam (Kingma, Ba 2015); with `weight_decay` its decoupled form AdamW (Loshchilov 2019)."""

    lr: float
    lr_rows: int | None = None  # rows of the batch that lr is for; lr grows as the root of the rows
    parts: Mapping[str, float] = field(default_factory=dict)  # part of the network -> times lr
    betas: tuple[float, float] = (0.9, 0.999)
    eps: float = 1e-8
    weight_decay: float = 0.0
    clip_norm: float | None = None  # the longest update that is taken as it is

    def __post_init__(self) -> None:
        if not (self.lr > 0 and self.eps > 0 and all(0 <= b < 1 for b in self.betas)):
            raise ConfigError(f"Adam: wanted lr > 0, eps > 0 and 0 <= betas < 1, got {self}.")
        _check(self)

    def for_rows(self, rows: int) -> Adam:
        """Square root: the noise of a batch's mean, which Adam divides by (Malladi et al. 2022)."""
        factor = math.sqrt(rows / (self.lr_rows or rows))
        return dataclasses.replace(self, lr=factor * self.lr, lr_rows=rows)

    def build(self, parameters: Mapping[str, torch.nn.Parameter]) -> FunctionalAdam:
        return FunctionalAdam(self, parameter_groups(parameters, self.lr, self.parts))

    def clip(self, values: Tensor) -> Tensor:
        return clip_by_norm(values, self.clip_norm)


@dataclass(frozen=True, kw_only=True)
class SGD:
    """Gradient descent with momentum."""

    lr: float
    lr_rows: int | None = None  # rows of the batch that lr is for; lr grows as the rows do
    parts: Mapping[str, float] = field(default_factory=dict)  # part of the network -> times lr
    momentum: float = 0.0
    weight_decay: float = 0.0
    clip_norm: float | None = None  # the longest update that is taken as it is

    def __post_init__(self) -> None:
        if not (self.lr > 0 and 0 <= self.momentum < 1):
            raise ConfigError(f"SGD: wanted lr > 0 and 0 <= momentum < 1, got {self}.")
        _check(self)

    def for_rows(self, rows: int) -> SGD:
        """Linear: k small steps are one of k times the length (Goyal et al. 2017)."""
        return dataclasses.replace(self, lr=self.lr * rows / (self.lr_rows or rows), lr_rows=rows)

    def build(self, parameters: Mapping[str, torch.nn.Parameter]) -> FunctionalSGD:
        return FunctionalSGD(self, parameter_groups(parameters, self.lr, self.parts))

    def clip(self, values: Tensor) -> Tensor:
        return clip_by_norm(values, self.clip_norm)


class FunctionalOptimizer(ABC):
    """What torch's optimizer of that name does, by torch's own functions and with the same state.

    Its class would do; but the first use of one imports the compiler of torch, which takes 2 s of
    processor time and 70 MB in every learner, for nothing.
    """

    def __init__(self, param_groups: list[dict[str, Any]]) -> None:
        self.param_groups = param_groups  # each with its "params" and their "lr"
        self.state: defaultdict[Tensor, dict[str, Any]] = defaultdict(dict)

    @torch.no_grad()
    def step(self) -> None:
        """Change all parameters that have a gradient."""
        for group in self.param_groups:
            some = [p for p in group["params"] if p.grad is not None]
            self._change(some, [p.grad for p in some], group["lr"])

    @abstractmethod
    def _change(self, some: list[Tensor], gradients: list[Tensor], lr: float) -> None: ...


class FunctionalAdam(FunctionalOptimizer):
    """torch.optim.AdamW."""

    def __init__(self, settings: Adam, param_groups: list[dict[str, Any]]) -> None:
        super().__init__(param_groups)
        self._settings = settings

    def _change(self, some: list[Tensor], gradients: list[Tensor], lr: float) -> None:
        for p in some:
            if not self.state[p]:
                self.state[p] = {
                    "step": torch.tensor(0.0),
                    "exp_avg": torch.zeros_like(p),
                    "exp_avg_sq": torch.zeros_like(p),
                }
        averages, squares, steps = (
            [self.state[p][entry] for p in some] for entry in ("exp_avg", "exp_avg_sq", "step")
        )
        beta1, beta2 = self._settings.betas
        adamw(
            some,
            gradients,
            averages,
            squares,
            [],
            steps,
            amsgrad=False,
            beta1=beta1,
            beta2=beta2,
            lr=lr,
            weight_decay=self._settings.weight_decay,
            eps=self._settings.eps,
            maximize=False,
        )


class FunctionalSGD(FunctionalOptimizer):
    """torch.optim.SGD."""

    def __init__(self, settings: SGD, param_groups: list[dict[str, Any]]) -> None:
        super().__init__(param_groups)
        self._settings = settings

    def _change(self, some: list[Tensor], gradients: list[Tensor], lr: float) -> None:
        momentum = self._settings.momentum
        buffers = [self.state[p].get("momentum_buffer") for p in some]
        sgd(
            some,
            gradients,
            buffers,
            weight_decay=self._settings.weight_decay,
            momentum=momentum,
            lr=lr,
            dampening=0.0,
            nesterov=False,
            maximize=False,
        )
        if momentum:
            for p, buffer in zip(some, buffers, strict=True):
                self.state[p]["momentum_buffer"] = buffer


def parameter_groups(
    parameters: Mapping[str, torch.nn.Parameter], lr: float, parts: Mapping[str, float]
) -> list[dict[str, Any]]:
    """Parameters with their learning rates: `lr`, times the factor of the part they belong to.

    A part is a module by its name in the network ("cloud", "cloud.decoder"); the longest counts.
    """
    members: dict[str, list[torch.nn.Parameter]] = {part: [] for part in ("", *parts)}
    for name, parameter in parameters.items():
        inside = [part for part in parts if f"{name}.".startswith(f"{part}.")]
        members[max(inside, key=len, default="")].append(parameter)
    for part in parts:
        if not members[part]:
            known = sorted({name.partition(".")[0] for name in parameters})
            raise ConfigError(
                f"optimizer: parts: the network has no part '{part}' with parameters of its own. "
                f"Its parts: {', '.join(known)}."
            )
    factors = {"": 1.0, **parts}
    return [{"params": m, "lr": lr * factors[part]} for part, m in members.items() if m]


def clip_by_norm(values: Tensor, longest: float | None) -> Tensor:
    """The values, shortened to Euclidean norm `longest` where they are longer.

    NaN or Inf anywhere stays visible: a non-finite norm makes all values NaN.
    """
    if longest is None:
        return values
    norm = torch.linalg.vector_norm(values, dtype=torch.float64)
    if norm <= longest:
        return values
    scale = longest / norm
    return (values * scale).to(values.dtype) if torch.isfinite(norm) else values * torch.nan


def _check(plugin: Adam | SGD) -> None:
    """What both have in common."""
    if not plugin.weight_decay >= 0 or (plugin.clip_norm is not None and not plugin.clip_norm > 0):
        raise ConfigError(f"wanted weight_decay >= 0 and clip_norm > 0 or none, got {plugin}.")
    rows_fit = plugin.lr_rows is None or plugin.lr_rows >= 1
    if not rows_fit or not all(factor > 0 for factor in plugin.parts.values()):
        raise ConfigError(f"wanted lr_rows >= 1 and factors > 0 of parts, got {plugin}.")

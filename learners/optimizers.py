"""Optimizer plug-ins. Each optionally clips the aggregated update before stepping."""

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

from learners.components.soap import Soap as Soap
from workflow.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class Adam:
    """Adam (Kingma, Ba 2015) with decoupled weight decay (AdamW, Loshchilov 2019).

    Attributes:
        lr: Learning rate.
        lr_batch_size: Global batch size that `lr` was tuned for. If set, the rate scales with the
            square root of the batch size.
        parts: Learning-rate multipliers by module name, such as "cloud.decoder".
        betas: Decay rates of the first and second moments.
        eps: Term added to the denominator.
        weight_decay: Decoupled weight decay.
        clip_norm: Maximum Euclidean norm of the update, or None for no clipping.
        fused: Use torch's fused kernel, which is several times faster and rounds differently.
    """

    lr: float
    lr_batch_size: int | None = None
    parts: Mapping[str, float] = field(default_factory=dict)
    betas: tuple[float, float] = (0.9, 0.999)
    eps: float = 1e-8
    weight_decay: float = 0.0
    clip_norm: float | None = None
    fused: bool = True

    def __post_init__(self) -> None:
        if not (self.lr > 0 and self.eps > 0 and all(0 <= b < 1 for b in self.betas)):
            raise ConfigError(f"Adam requires lr > 0, eps > 0 and 0 <= betas < 1, got {self}.")
        _check(self)

    def for_batch_size(self, batch_size: int) -> Adam:
        """Scale lr by sqrt(batch size), as Adam divides by batch noise (Malladi et al. 2022)."""
        factor = math.sqrt(batch_size / (self.lr_batch_size or batch_size))
        return dataclasses.replace(self, lr=factor * self.lr, lr_batch_size=batch_size)

    def fuses(self, parameter: Tensor) -> bool:
        """Return whether a parameter gets the fused kernel."""
        plain = parameter.dtype == torch.float32 and parameter.is_contiguous()
        return self.fused and plain and (parameter.is_cpu or parameter.is_cuda)

    def build(self, parameters: Mapping[str, torch.nn.Parameter]) -> FunctionalAdam:
        return FunctionalAdam(self, parameter_groups(parameters, self.lr, self.parts))

    def clip(self, values: Tensor) -> Tensor:
        return clip_by_norm(values, self.clip_norm)


@dataclass(frozen=True, kw_only=True)
class SGD:
    """Stochastic gradient descent with momentum.

    Attributes:
        lr: Learning rate.
        lr_batch_size: Global batch size that `lr` was tuned for. If set, the rate scales linearly.
        parts: Learning-rate multipliers by module name, such as "cloud.decoder".
        momentum: Momentum factor in [0, 1).
        weight_decay: L2 penalty.
        clip_norm: Maximum Euclidean norm of the update, or None for no clipping.
    """

    lr: float
    lr_batch_size: int | None = None
    parts: Mapping[str, float] = field(default_factory=dict)
    momentum: float = 0.0
    weight_decay: float = 0.0
    clip_norm: float | None = None

    def __post_init__(self) -> None:
        if not (self.lr > 0 and 0 <= self.momentum < 1):
            raise ConfigError(f"SGD requires lr > 0 and 0 <= momentum < 1, got {self}.")
        _check(self)

    def for_batch_size(self, batch_size: int) -> SGD:
        """Scale lr linearly: one step replaces k steps on smaller batches (Goyal et al. 2017)."""
        return dataclasses.replace(
            self,
            lr=self.lr * batch_size / (self.lr_batch_size or batch_size),
            lr_batch_size=batch_size,
        )

    def build(self, parameters: Mapping[str, torch.nn.Parameter]) -> FunctionalSGD:
        return FunctionalSGD(self, parameter_groups(parameters, self.lr, self.parts))

    def clip(self, values: Tensor) -> Tensor:
        return clip_by_norm(values, self.clip_norm)


class FunctionalOptimizer(ABC):
    """An equivalent of a torch optimizer, with the same state, built on its functional API.

    The torch.optim classes import torch's compiler on first use, which costs every learner 2 s of
    CPU time and 70 MB.
    """

    def __init__(self, param_groups: list[dict[str, Any]]) -> None:
        self.param_groups = param_groups  # each with its "params" and their "lr"
        self.state: defaultdict[Tensor, dict[str, Any]] = defaultdict(dict)

    @torch.no_grad()
    def step(self) -> None:
        """Update all parameters that have a gradient."""
        for group in self.param_groups:
            self._change([p for p in group["params"] if p.grad is not None], group["lr"])

    @abstractmethod
    def _change(self, some: list[Tensor], lr: float) -> None: ...


class FunctionalAdam(FunctionalOptimizer):
    """torch.optim.AdamW."""

    def __init__(self, settings: Adam, param_groups: list[dict[str, Any]]) -> None:
        super().__init__(param_groups)
        self._settings = settings

    def _change(self, some: list[Tensor], lr: float) -> None:
        for p in some:
            if not self.state[p]:
                self.state[p] = {
                    "step": torch.zeros((), device=p.device if self._settings.fuses(p) else "cpu"),
                    "exp_avg": torch.zeros_like(p),
                    "exp_avg_sq": torch.zeros_like(p),
                }
        fusable = [p for p in some if self._settings.fuses(p)]
        if 0 < len(fusable) < len(some) and some[0].is_cuda:
            # The unfused code would read the step count of each fusable parameter from the GPU.
            self._update(fusable, lr, fused=True)
            self._update([p for p in some if not self._settings.fuses(p)], lr, fused=False)
        else:
            self._update(some, lr, fused=len(fusable) == len(some))

    def _update(self, some: list[Tensor], lr: float, *, fused: bool) -> None:
        averages, squares, steps = (
            [self.state[p][entry] for p in some] for entry in ("exp_avg", "exp_avg_sq", "step")
        )
        beta1, beta2 = self._settings.betas
        adamw(
            some,
            _gradients(some),
            averages,
            squares,
            [],
            steps,
            has_complex=any(p.is_complex() for p in some),
            fused=fused or None,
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

    def _change(self, some: list[Tensor], lr: float) -> None:
        momentum = self._settings.momentum
        buffers = [self.state[p].get("momentum_buffer") for p in some]
        sgd(
            some,
            _gradients(some),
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


def _gradients(parameters: list[Tensor]) -> list[Tensor]:
    return [p.grad for p in parameters if p.grad is not None]


def parameter_groups(
    parameters: Mapping[str, torch.nn.Parameter], lr: float, parts: Mapping[str, float]
) -> list[dict[str, Any]]:
    """Group parameters by module, each with `lr` times the module's factor in `parts`.

    Keys of `parts` are module names ("cloud", "cloud.decoder"); the longest match wins.

    Raises:
        ConfigError: A key is left with no parameters.
    """
    members: dict[str, list[torch.nn.Parameter]] = {part: [] for part in ("", *parts)}
    for name, parameter in parameters.items():
        inside = [part for part in parts if f"{name}.".startswith(f"{part}.")]
        members[max(inside, key=len, default="")].append(parameter)
    for part in parts:
        if not members[part]:
            known = sorted({name.partition(".")[0] for name in parameters})
            raise ConfigError(
                f"optimizer.parts: the network has no module '{part}' with parameters of its own. "
                f"Its modules: {', '.join(known)}."
            )
    factors = {"": 1.0, **parts}
    return [{"params": m, "lr": lr * factors[part]} for part, m in members.items() if m]


def clip_by_norm(values: Tensor, longest: float | None) -> Tensor:
    """Clip the values to Euclidean norm `longest`; None disables clipping.

    NaN or Inf anywhere stays visible: a non-finite norm makes all values NaN.
    """
    if longest is None:
        return values
    norm = torch.linalg.vector_norm(values, dtype=torch.float64)
    if values.is_cpu and norm <= longest:
        return values
    scale = torch.where(norm <= longest, 1.0, longest / norm)  # a branch would wait for a GPU
    return (values * torch.where(norm.isfinite(), scale, torch.nan)).to(values.dtype)


def _check(plugin: Adam | SGD) -> None:
    """Validate the options shared by Adam and SGD."""
    if not plugin.weight_decay >= 0 or (plugin.clip_norm is not None and not plugin.clip_norm > 0):
        raise ConfigError(
            f"The optimizer requires weight_decay >= 0 and clip_norm > 0 or null, got {plugin}."
        )
    batch_size_fits = plugin.lr_batch_size is None or plugin.lr_batch_size >= 1
    if not batch_size_fits or not all(factor > 0 for factor in plugin.parts.values()):
        raise ConfigError(
            f"The optimizer requires lr_batch_size >= 1 and factors > 0 in parts, got {plugin}."
        )

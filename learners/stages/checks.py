"""Refuse models and optimizers that stages would train differently from a single learner."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn

from learners.networks import build_network, on_cpu
from learners.optimizers import clip_by_norm
from learners.protocols import Model, Optimizer
from learners.stages.optimizer import clip_norm, stand_ins
from learners.stages.stage import has_separate_loss
from learners.stages.trace import refusal
from learners.state.snapshots import OptimizerState, lazy_weights
from learners.supervision.applied_loss import LOSS
from workflow.config.schema import StagesConfig
from workflow.data.plugins import suggest_name
from workflow.errors import ConfigError

TOLERANCE = 0.02  # relative; the order of a sum may differ, and it may be in bfloat16


def check_model(model: Model, optimizer: Optimizer, config: StagesConfig) -> None:
    """Raise ConfigError for the obstacles that can be found without a sample."""
    network = build_network(on_cpu(model), 0)
    for name in lazy_weights(network):
        raise refusal(f"layer '{name.rpartition('.')[0]}'", "it is lazy. Give it a size")
    layers = dict(network.named_modules())
    for name, module in layers.items():
        if isinstance(module, torch.jit.ScriptModule) or hasattr(module, "_orig_mod"):
            raise refusal(f"layer '{name}'" if name else "the network", "it is compiled")
    for name in config.split_at:
        if name not in layers and name not in dict(network.named_parameters()):
            raise ConfigError(
                f"learners.stages.split_at: the network has no layer '{name}'."
                f"{suggest_name(name, [*filter(None, layers)])}"
            )
    if config.schedule == "greedy" and not has_separate_loss(model, network):
        raise ConfigError(
            "learners.stages.schedule: greedy applies the loss in every stage, so it needs "
            "learners.supervised:Supervised and a loss without parameters or buffers."
        )
    if config.schedule != "sync" and clip_norm(optimizer) is not None:
        raise ConfigError(
            f"learners.optimizer.clip_norm needs the whole gradient, but with '{config.schedule}' "
            "the stages are updated at different times. Remove it, or use the schedule sync."
        )
    if not _is_separable(optimizer, network):
        raise ConfigError(
            "learners.optimizer cannot be used with learners.stages: it must update each parameter "
            "independently, skip those without a gradient, and clip only by clip_norm."
        )


def _is_separable(plugin: Optimizer, network: nn.Module) -> bool:
    """Return whether one parameter's updates are the same with and without the others'."""

    def trained(count: int | None) -> list[nn.Parameter]:
        parameters = stand_ins(network)
        optimizer = OptimizerState(plugin, parameters)
        active = [p for p in parameters.values() if p.requires_grad][:count]
        for step in range(3):
            for i, parameter in enumerate(active):
                parameter.grad = torch.full_like(parameter, (1 + i) ** step)
            optimizer.step(step)
        return active[:1]

    large = torch.tensor([1e9, 1.0])
    if not torch.allclose(plugin.clip(large.clone()), clip_by_norm(large, clip_norm(plugin))):
        return False
    try:
        return all(map(torch.equal, trained(1), trained(None)))
    except TypeError, AttributeError:  # it needs every gradient
        return False


def check_local_loss(
    model: Any, network: nn.Module, inputs: Mapping[str, Tensor], shape: tuple[int, ...]
) -> None:
    """Raise ConfigError unless the loss accepts what a linear head may predict."""
    target = inputs[model.target].nan_to_num(1, 1, 1)
    for value in (0.0, -2.0, 2.0):
        with suppress(RuntimeError, ValueError):
            terms = getattr(network, LOSS)(torch.full(shape, value), target)
            if (terms["total"] if isinstance(terms, Mapping) else terms).isfinite():
                continue
        raise ConfigError(
            "learners.stages.schedule: greedy applies the loss to linear predictions, but it is "
            f"undefined for {value:g}. Move the last activation into the loss, or use sync."
        )


def compare_gradients(split: Mapping[str, Tensor], whole: Mapping[str, Tensor]) -> None:
    """Raise ConfigError, naming the last parameter whose gradient the split has changed."""
    floor = 1e-2 * max(float(torch.linalg.vector_norm(g)) for g in whole.values())
    for name in reversed([*whole]):
        error = torch.linalg.vector_norm(split.get(name, 0) - whole[name])
        if error > TOLERANCE * (torch.linalg.vector_norm(whole[name]) + floor):
            raise refusal(f"the layer of '{name}'", "its gradient differs from the unsplit model's")

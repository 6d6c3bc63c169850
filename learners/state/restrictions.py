"""Refuse models and optimizers that compression or a sharded optimizer would train wrongly.

Compression delays values, which makes running statistics overshoot. A sharded optimizer sees flat
slices of the parameters and is rebuilt in every step.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import nn

from learners.components.soap import Soap
from learners.protocols import Optimizer
from learners.state.snapshots import ENCODED, GROUPS, WEIGHTS, OptimizerState, view_weights
from learners.torch_optim import has_scheduler
from workflow.errors import ConfigError

ELEMENTWISE = ("Adadelta", "Adam", "AdamW", "Adamax", "NAdam", "RAdam", "RMSprop", "SGD")


def refusal(setting: str, what: str) -> ConfigError:
    """Return the error for a config setting that cannot handle a feature of the model."""
    return ConfigError(f"{setting} does not support {what}. Remove that setting.")


def check_gradients_only(setting: str, network: nn.Module, optimizer: Optimizer) -> None:
    """Raise ConfigError for the conflicts with a setting that show without a forward pass."""
    for name, module in network.named_modules():
        if module.training and getattr(module, "track_running_stats", False):
            raise refusal(setting, f"running statistics, as in '{name}'")
    if not setting.startswith("reducer.sends"):
        return
    parameters = dict(network.named_parameters())
    for key in view_weights(network):
        if (name := key.removeprefix(WEIGHTS)) not in parameters:
            raise refusal(setting, f"persistent buffers such as '{name}'")
        if not parameters[name].is_floating_point() or parameters[name].dtype == torch.bfloat16:
            raise refusal(setting, f"{parameters[name].dtype} weights such as '{name}'")
    built = optimizer.build(parameters)
    if has_scheduler(built):
        raise refusal(setting, "torch's learning-rate schedulers")
    kind = type(built)
    is_known = kind.__module__.startswith("torch.") or isinstance(built, Soap)
    if is_known and kind.__name__ not in ELEMENTWISE:
        raise refusal(setting, f"the optimizer {kind.__name__}")
    if _has_shared_state(optimizer, parameters):
        raise refusal(
            setting, f"{kind.__name__}, which keeps state in its param_groups or in lists"
        )


def _has_shared_state(optimizer: Optimizer, names: Iterable[str]) -> bool:
    stand_ins = {name: nn.Parameter(torch.ones(2)) for name in names}
    state = OptimizerState(optimizer, stand_ins)
    for parameter in stand_ins.values():
        parameter.grad = torch.ones(2)
    state.step(0)
    return any(name == GROUPS or name.endswith(ENCODED) for name in state.arrays())

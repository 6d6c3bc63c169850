"""Decide which code an exported model may name. The file chooses the arguments, too."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

from torch import nn

from workflow.errors import CheckpointError
from workflow.utils.saved_objects import is_saved

OURS = ("learners", "transforms")
RAGGED = "workflow.abilities.ragged:Ragged"  # a stage without fields, which a run adds by itself
TORCH = ("torch.nn", "torch.nn.functional")
ACTIVATIONS = ("elu", "gelu", "leaky_relu", "relu", "sigmoid", "silu", "softplus", "tanh")


def load_trusted(file: str, trust: tuple[str, ...], use: str, load: Callable[[], Any]) -> Any:
    """Return `load()`, the object named `use`, or raise CheckpointError if it is not trusted.

    Billow's plug-ins and networks, and torch's layers and losses, are always trusted. Other objects
    must be defined in a package in `trust`; being imported there is not enough.
    """
    if use == RAGGED:
        return load()
    module, _, name = use.partition(":")
    package = module.partition(".")[0]
    of_torch = module in TORCH or module.startswith("torch.nn.modules.")
    if package not in (*OURS, *trust) and not of_torch:
        raise CheckpointError(
            f"{file} names the plug-in '{use}', which is outside the trusted packages "
            f"({', '.join((*OURS, *trust))}). If you trust that package, load the file with "
            f"trust={(*trust, package)}."
        )
    found = load()
    if is_saved(use):  # it is this user's own, whichever package defines its class
        return found
    origin = str(getattr(found, "__module__", ""))
    home = origin.partition(".")[0]
    if not isinstance(found, type):
        safe = of_torch and (name.endswith("_loss") or "entropy" in name or name in ACTIVATIONS)
    elif issubclass(found, nn.Module):
        safe = home in OURS or origin.startswith("torch.nn.modules.")
    else:
        safe = home in OURS and dataclasses.is_dataclass(found)
    if not safe and home not in trust:
        raise CheckpointError(
            f"{file} names '{use}' (defined in '{origin}'), which is not a model, layer or loss "
            "of a trusted package."
        )
    return found

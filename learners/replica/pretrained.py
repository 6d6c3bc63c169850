"""Initialise a network from pretrained weights, named by a model's `init_from` field."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import nn

from learners.components.change_scale import BUFFER
from learners.runtime.compiled import plain_names
from learners.state.snapshots import WEIGHTS, load_weights
from learners.supervised import NetworkWithLoss
from workflow.errors import ConfigError
from workflow.plugins import expand_path, shorten
from workflow.state.checkpoint import (
    best_or_all,
    inference_weights,
    read_checkpoint,
    read_newest_valid,
)
from workflow.types import Array


def load_pretrained(network: nn.Module, source: str) -> None:
    """Load all weights and buffers of a network.

    Args:
        network: The network to change.
        source: A run folder, checkpoint or export, or a state dict saved by safetensors or
            `torch.save`. The latter is read with `weights_only`, which runs no code.

    Raises:
        ConfigError: The source cannot be read or does not match the network.
    """
    try:
        path = Path(expand_path(source))
        if path.is_dir():
            state, _, _ = read_newest_valid(best_or_all(path), read_checkpoint)
            load_weights(network, inference_weights(state))
            return
        saved = _read(path)
        if any(name.startswith(WEIGHTS) for name in saved):
            load_weights(network, {name: tensor.numpy() for name, tensor in saved.items()})
        else:
            inner = network.network if isinstance(network, NetworkWithLoss) else network
            own = {name: b for name, b in inner.named_buffers() if name == BUFFER}
            for name in own:  # Billow's addition, which the user's own training did not have
                delattr(inner, name)
            inner.load_state_dict(plain_names(saved))
            for name, buffer in own.items():
                inner.register_buffer(name, buffer)
    except Exception as e:  # torch.load raises many types
        raise ConfigError(
            f"learners.model.init_from: cannot load '{source}': {shorten(str(e), 600)}"
        ) from e


def pretrained_moments(source: str) -> dict[str, Array]:
    """Return the normalisation statistics of a run folder, checkpoint or export.

    Raises:
        ConfigError: The source cannot be read or has none.
    """
    try:
        if (path := Path(expand_path(source))).is_dir():
            moments = read_newest_valid(best_or_all(path), read_checkpoint)[1]
        else:
            saved = {n: t for n, t in _read(path).items() if n.startswith("moments/")}
            moments = {name.removeprefix("moments/"): t.numpy() for name, t in saved.items()}
    except Exception as e:  # torch.load raises many types
        raise ConfigError(
            f"learners.model.init_from: cannot load '{source}': {shorten(str(e), 600)}"
        ) from e
    if not moments:
        raise ConfigError(
            f"learners.model.keep_statistics: '{source}' has no normalisation statistics. Use a "
            "run folder, a checkpoint or an export."
        )
    return moments


def _read(path: Path) -> Mapping[str, Any]:
    with path.open("rb") as file:
        if file.read(9)[8:] == b"{":  # safetensors: a length, then JSON
            return load_file(path)
    saved = torch.load(path, map_location="cpu", weights_only=True)
    nested = (saved.get(key) for key in ("state_dict", "model_state_dict", "model"))
    return next((state for state in nested if isinstance(state, Mapping)), saved)

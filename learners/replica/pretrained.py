"""Initialise a network from pretrained weights, named by a model's `init_from` field."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import load_file
from torch import nn

from learners.components.change_scale import BUFFER
from learners.inference.self_check import verify
from learners.networks import build_network, on_cpu
from learners.runtime.compiled import plain_names
from learners.state.snapshots import WEIGHTS, load_weights
from learners.supervised import NetworkWithLoss
from workflow.compat import canonical_specs
from workflow.errors import CheckpointError, ConfigError
from workflow.model_abilities import network_seed
from workflow.plugins import expand_path, shorten
from workflow.protocols import SELF_CHECK
from workflow.state.checkpoint import (
    best_or_all,
    inference_weights,
    read_checkpoint,
    read_metadata,
    read_newest_valid,
)
from workflow.state.source_facts import source_facts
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


def pretrained_facts(source: str) -> dict[str, Any] | None:
    """Return what a Billow model records, with its "normaliser" and "network_seed", or None.

    None of its plug-ins is imported. A source that cannot be read is left to `load_pretrained`.
    """
    path = Path(expand_path(source))
    try:
        if path.is_dir():
            path = read_newest_valid(
                best_or_all(path), lambda found: (read_metadata(found), found)
            )[1]
            facts = read_metadata(path) | source_facts(path)
            kept = facts["kept"]
            facts |= {"model": kept["learners.model"], "normaliser": kept["transforms.normaliser"]}
        else:
            with safe_open(path, framework="numpy") as file:
                facts = json.loads((file.metadata() or {})["about"])
    except (CheckpointError, KeyError, OSError, SafetensorError, ValueError):
        return None
    facts = canonical_specs(facts)
    return {**facts, "network_seed": network_seed(facts["model"], facts.get("seed", 0))}


def verify_pretrained(model: Any, facts: Mapping[str, Any]) -> None:
    """Warn if a model with the weights of its `init_from` does not compute the same."""
    if SELF_CHECK in facts:
        network = build_network(model := on_cpu(model), facts["seed"])
        load_pretrained(network, model.init_from)
        verify(model, network, facts, "learners.model.init_from")


def _read(path: Path) -> Mapping[str, Any]:
    with path.open("rb") as file:
        if file.read(9)[8:] == b"{":  # safetensors: a length, then JSON
            return load_file(path)
    saved = torch.load(path, map_location="cpu", weights_only=True)
    nested = (saved.get(key) for key in ("state_dict", "model_state_dict", "model"))
    return next((state for state in nested if isinstance(state, Mapping)), saved)

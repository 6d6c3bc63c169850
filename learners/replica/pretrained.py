"""Initialise a network from pretrained weights, named by a model's `init_from` field."""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open
from torch import nn

from learners.components.change_scale import forget_change_scale
from learners.inference.self_check import difference
from learners.networks import build_network, on_cpu
from learners.replica.state_files import read_state
from learners.replica.weight_matching import Leftovers, load_billow_weights, load_state_dict
from learners.state.snapshots import WEIGHTS, lazy_weights
from workflow.data import plugins
from workflow.data.abilities.model_abilities import ModelAttributes, network_seed
from workflow.data.module_copy import copy_network
from workflow.data.plugins import Call, expand_path, shorten
from workflow.data.protocols import SELF_CHECK
from workflow.data.types import Array
from workflow.errors import CheckpointError, ConfigError
from workflow.migrations.metadata import current_header
from workflow.state.checkpoint import (
    best_or_all,
    inference_weights,
    read_checkpoint,
    read_metadata,
    read_newest_valid,
)
from workflow.state.plugin_code import changed_files
from workflow.state.source_facts import source_facts

log = logging.getLogger(__name__)

KEY = "learners.model.init_from"


def load_initial_weights(model: Any, network: nn.Module) -> None:
    """Give a model's network the weights of its `init_from`, if it has one.

    Unless all must match, lazy layers first need their own shapes. The source is then only tried.
    """
    attributes = ModelAttributes(model)
    if not attributes.init_from:
        return
    if lazy_weights(network) and not attributes.init_strict:
        _load_source(copy_network(network), attributes.init_from)
    else:
        load_pretrained(network, attributes.init_from, strict=attributes.init_strict)
    if getattr(model, "keep_statistics", None) is False:
        forget_change_scale(network)


def load_pretrained(network: nn.Module, source: str, *, strict: bool = True) -> None:
    """Load the weights and buffers of a network.

    Args:
        network: The network to change.
        source: A run folder, checkpoint or export, or a state dict saved by safetensors or
            `torch.save`. No code is run from it.
        strict: Whether every weight must match. Otherwise a warning lists the others.

    Raises:
        ConfigError: The source cannot be read or does not match the network.
    """
    left = _load_source(network, source)
    if left and strict:
        raise ConfigError(
            f"{KEY}: '{source}' does not match the network. {left} To load the rest, set "
            "learners.model.init_strict=false."
        )
    if left:
        log.warning("%s: loaded only a part of '%s'. %s", KEY, source, left)


def _load_source(network: nn.Module, source: str) -> Leftovers:
    try:
        return _load(network, Path(expand_path(source)))
    except Exception as e:  # a network's own hooks can raise anything
        raise ConfigError(f"{KEY}: cannot load '{source}': {shorten(str(e), 600)}") from e


def _load(network: nn.Module, path: Path) -> Leftovers:
    if path.is_dir():
        state, _, _ = read_newest_valid(best_or_all(path), read_checkpoint)
        return load_billow_weights(network, inference_weights(state))
    saved = read_state(path)
    if not any(name.startswith(WEIGHTS) for name in saved.entries):
        return load_state_dict(network, saved)
    return load_billow_weights(network, {name: t.numpy() for name, t in saved.entries.items()})


def pretrained_moments(source: str) -> dict[str, Array]:
    """Return the normalisation statistics of a run folder, checkpoint or export.

    Raises:
        ConfigError: The source cannot be read or has none.
    """
    try:
        if (path := Path(expand_path(source))).is_dir():
            moments = read_newest_valid(best_or_all(path), read_checkpoint)[1]
        else:
            saved = {n: t for n, t in read_state(path).entries.items() if n.startswith("moments/")}
            moments = {name.removeprefix("moments/"): t.numpy() for name, t in saved.items()}
    except Exception as e:  # torch.load raises many types
        raise ConfigError(
            f"learners.model.init_from: cannot load '{source}': {shorten(str(e), 600)}"
        ) from e
    if not moments:
        raise ConfigError(
            f"learners.model.keep_statistics: '{source}' has no normalisation statistics. Use a "
            "run folder, a checkpoint or an export, or give them in transforms.normaliser.fixed."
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
                facts = current_header(json.loads((file.metadata() or {})["about"]))
    except CheckpointError, KeyError, OSError, SafetensorError, ValueError:
        return None
    return {**facts, "network_seed": network_seed(facts["model"], facts.get("seed", 0))}


def verify_pretrained(model: Any, facts: Mapping[str, Any]) -> None:
    """Warn if a model with the weights of its `init_from` does not compute the same.

    That is no error, because the run trains and validates the model as it is now.
    """
    if SELF_CHECK not in facts or not ModelAttributes(model).init_strict:
        return
    network = build_network(model := on_cpu(model), facts["seed"])
    load_pretrained(network, model.init_from)
    if what := difference(model, network, facts):
        changed = [*_changed_settings(model, facts), *map(str, changed_files(facts))]
        cause = f"with another {', '.join(changed)}, " if changed else ""
        log.warning("%s: %sthe model %s.", KEY, cause, what)


def _changed_settings(model: Any, facts: Mapping[str, Any]) -> list[str]:
    """Return the arguments of the network that differ from those of its training."""
    network, trained = getattr(model, "network", None), facts["model"].get("network")
    if not (isinstance(network, Call) and isinstance(trained, Mapping)):
        return []
    try:
        own = plugins.spec(model)["network"]
    except ConfigError, KeyError:  # a model of the user's need not have a config form
        return []
    keys = sorted(key for key in {*own, *trained} if own.get(key) != trained.get(key))
    return [f"learners.model.network.{key}" for key in keys if key != "use"]

"""Build and validate a model's network reproducibly, and control its randomness."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from learners.protocols import Model
from workflow.errors import ConfigError

MAX_PARAMETERS = 2**31


def build_network(model: Model, seed: int) -> nn.Module:
    """Build the network with initial weights and constants that depend only on the seed.

    Constants need not be checkpointed, because the run's seed regenerates them.

    Raises:
        ConfigError: Learners could not keep the network in sync; see `Model.build`.
    """
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        network = model.build()
    _refuse_odd_weights(network)
    _refuse_statistics(network)
    return network


@contextmanager
def size_limit() -> Iterator[None]:
    """Raise ConfigError as soon as a network that is being built becomes too large to train.

    A layer registers its parameters before initialising them, so their memory is still untouched.
    """
    memory_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    limit = min(MAX_PARAMETERS, memory_bytes // 8)  # float32 weights and gradients
    seen: set[nn.Parameter] = set()
    total = 0

    def count(module: nn.Module, name: str, parameter: nn.Parameter) -> None:
        nonlocal total
        if parameter not in seen and not isinstance(parameter, nn.UninitializedParameter):
            seen.add(parameter)
            total += parameter.numel()
        if total > limit:
            raise ConfigError(
                f"learners.model has at least {total:,} parameters; the limit on this machine is "
                f"{limit:,}. Use fewer or narrower layers."
            )

    with nn.modules.module.register_module_parameter_registration_hook(count):
        yield


def on_available_device(model: Any) -> Any:
    """Return the model with CUDA devices replaced by the CPU if CUDA is unavailable."""
    if torch.cuda.is_available() or not dataclasses.is_dataclass(model):
        return model
    inner = {f.name: getattr(model, f.name) for f in dataclasses.fields(model) if f.init}
    changed = {name: on_available_device(value) for name, value in inner.items()}
    if str(changed.get("device", "")).startswith("cuda"):
        changed["device"] = "cpu"
    same = all(changed[name] is value for name, value in inner.items())
    return model if same else dataclasses.replace(model, **changed)  # type: ignore[type-var]


@contextmanager
def seeded_rng(seed: int, device: torch.device) -> Iterator[None]:
    """Temporarily seed torch's default generators, which dropout uses, for example.

    They get `seed ^ 1`, to be independent of the latent generator, which uses `seed`.
    """
    # Avoid torch.manual_seed, which takes a third as long as computing a small gradient.
    generators = [torch.default_generator]
    if device.type == "cuda":
        generators.append(torch.cuda.default_generators[device.index or 0])
    states = [generator.get_state() for generator in generators]
    try:
        for generator in generators:
            generator.manual_seed(seed ^ 1)
        yield
    finally:
        for generator, state in zip(generators, states, strict=True):
            generator.set_state(state)


@contextmanager
def eval_mode(network: nn.Module) -> Iterator[None]:
    """Temporarily put the network in eval mode, then restore each module's mode."""
    modes = [(module, module.training) for module in network.modules()]
    network.eval()
    try:
        yield
    finally:
        for module, mode in modes:
            module.training = mode


def _refuse_odd_weights(network: nn.Module) -> None:
    """Raise ConfigError for tied weights or unsupported dtypes."""
    names: dict[int, str] = {}
    for name, weight in network.named_parameters(remove_duplicate=False):
        if weight.dtype not in (torch.float32, torch.float64, torch.float16):
            raise ConfigError(
                f"Model weights must be float32, float64 or float16, got {weight.dtype} in {name}. "
                "Store complex weights as pairs of real numbers and call torch.view_as_complex in "
                "forward; for bfloat16, use torch.autocast in forward."
            )
        if id(weight) in names:
            raise ConfigError(
                f"The model registers one weight under two names: {names[id(weight)]} and {name}. "
                "Reuse the first in forward instead of adding a second module."
            )
        names[id(weight)] = name


def _refuse_statistics(network: nn.Module) -> None:
    """Raise ConfigError for persistent buffers, which would diverge between learners."""
    constants = set(network.state_dict()) - {name for name, _ in network.named_parameters()}
    if constants:
        raise ConfigError(
            "The model must not keep running statistics, but has persistent buffers such as "
            f"{sorted(constants)[0]} ({len(constants)} in all). Learners see different data, so "
            "these would diverge. Use layer norm instead of batch norm, and register constants "
            "with persistent=False."
        )

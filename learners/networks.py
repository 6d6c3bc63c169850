"""Build and validate a model's network reproducibly, and control its randomness."""

from __future__ import annotations

import copy
import dataclasses
import os
import random
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from learners.context import LossContext, context_tensors
from learners.data.inputs import collated, field_names, to_tensors
from learners.data.prefetch import DeviceCopy
from learners.data.unrolling import TrainingRollout, mean_over_steps
from learners.protocols import Model
from learners.runtime.capture import captured
from learners.runtime.compiled import unwrap_compiled
from learners.runtime.devices import check_reserved_gpu
from learners.runtime.failures import explain_failure
from learners.state.snapshots import remember_constants, with_weights
from workflow.data.abilities import ragged
from workflow.data.abilities.context_arrays import HISTORY, STEP, without_context
from workflow.data.abilities.model_abilities import (
    ModelAttributes,
    Predicts,
    supports,
    takes_context,
)
from workflow.data.types import Array
from workflow.data.windows.steps import TARGET, count_steps
from workflow.errors import ConfigError
from workflow.system.global_state import numpy_state

_IN_BLOCK = ContextVar("in_block", default=False)
MAX_PARAMETERS = 2**31

Device = torch.device | str | None


def build_network(model: Model, seed: int) -> nn.Module:
    """Build the network with initial weights and constants that depend only on the seed.

    Constants need not be checkpointed, because the run's seed regenerates them. A model's own
    `network_seed` takes its place.

    Raises:
        ConfigError: The model does not build a module with parameters.
    """
    own = getattr(model, "network_seed", None)
    seed = seed if own is None else own
    with torch.random.fork_rng(devices=[]), _seeded_gpus(seed), _seeded_outside_torch(seed):
        torch.default_generator.manual_seed(seed)
        network = model.build()
    if not isinstance(network, nn.Module) or not list(network.parameters()):
        raise ConfigError(
            "learners.model: the network must be a torch.nn.Module with parameters, got "
            f"{type(network).__name__}."
        )
    network = unwrap_compiled(network)
    left_in_eval = {module for module in network.modules() if not module.training}
    if network.training:
        network.train()  # as a loop begins; an own `train` may freeze some layers
    _set_modes({m: m.training and m not in left_in_eval for m in network.modules()})
    remember_constants(network)
    return network


@contextmanager
def _seeded_gpus(seed: int) -> Iterator[None]:
    """Temporarily seed all GPUs, without starting CUDA. Until it starts, PyTorch queues a seed."""
    cuda: Any = torch.cuda
    states = cuda.get_rng_state_all() if cuda.is_initialized() else None
    queue = copy.copy(cuda._lazy_seed_tracker)
    cuda.manual_seed_all(seed)
    try:
        yield
    finally:
        if states is not None:
            cuda.set_rng_state_all(states)
        elif cuda.is_initialized():
            cuda.seed_all()  # as without any seed
            for apply_seed, _ in filter(None, queue.get_calls()):
                apply_seed()
        else:
            vars(cuda._lazy_seed_tracker).update(vars(queue))


@contextmanager
def _seeded_outside_torch(seed: int) -> Iterator[None]:
    with global_rng_preserved():
        np.random.seed(seed % 2**32)
        random.seed(seed)
        yield


@contextmanager
def global_rng_preserved(*, for_block: bool = False) -> Iterator[None]:
    """Restore the generators of NumPy and Python. As that is slow, a block does it only once."""
    saved = None if _IN_BLOCK.get() else (numpy_state(), random.getstate())
    token = _IN_BLOCK.set(for_block)
    try:
        yield
    finally:
        _IN_BLOCK.reset(token)
        if saved:
            np.random.set_state(saved[0])
            random.setstate(saved[1])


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
    return model if torch.cuda.is_available() else on_cpu(model, instead_of=("cuda",))


def on_cpu(model: Any, *, instead_of: tuple[str, ...] = ("cuda", "auto")) -> Any:
    """Return the model with its `device` fields, including nested ones, set to the CPU."""
    if not dataclasses.is_dataclass(model) or isinstance(model, type):
        return model
    inner = {f.name: getattr(model, f.name) for f in dataclasses.fields(model) if f.init}
    changed = {name: on_cpu(value, instead_of=instead_of) for name, value in inner.items()}
    if str(changed.get("device", "")).startswith(instead_of):
        changed["device"] = "cpu"
    same = all(changed[name] is value for name, value in inner.items())
    return model if same else dataclasses.replace(model, **changed)


def without_autocast(model: Any) -> Any:
    """Return the model in float32, as CPUs have few fast kernels for bfloat16."""
    if not dataclasses.is_dataclass(model) or not getattr(model, "autocast", None):
        return model
    wraps = "autocast" not in vars(model) and "model" in vars(model)
    changed = {"model": without_autocast(vars(model)["model"])} if wraps else {"autocast": None}
    return dataclasses.replace(model, **changed)  # type: ignore[type-var]


def load_network(
    model: Any,
    seed: int,
    state: Mapping[str, Array],
    *,
    device: Device = None,
    adapt: Callable[[nn.Module], object] = lambda network: None,
) -> tuple[Any, nn.Module]:
    """Return a model for this machine, and its network in eval mode with a state's weights.

    Args:
        model: The plug-in.
        seed: That of its run.
        state: Has the weights.
        device: By default the GPU, if there is one and the model names no other device.
        adapt: Changes the network before it gets the weights.

    Raises:
        ConfigError: PyTorch cannot use the device.
    """
    if device is None:
        model = on_available_device(model)
        device = "cuda" if wants_gpu(model) else None
    else:
        model = on_cpu(model)
    try:
        torch.empty(0, device=device)
    except (AssertionError, RuntimeError, TypeError) as e:
        raise ConfigError(f"The model cannot be put on the device {device!r}: {e}") from e
    network = build_network(model, seed)
    adapt(network)
    return model, for_inference(with_weights(network, state).to(device))


def wants_gpu(model: Any) -> bool:
    """Return whether this process has a GPU and no `device` field of the model names a device.

    Raises:
        ConfigError: So it would be, but PyTorch cannot use the GPU that is reserved for it.
    """
    if is_open := _leaves_device_open(model):
        check_reserved_gpu()
    return is_open and torch.cuda.is_available()


def _leaves_device_open(model: Any) -> bool:
    fields = dataclasses.fields(model) if dataclasses.is_dataclass(model) else ()
    return getattr(model, "device", "auto") == "auto" and all(
        _leaves_device_open(getattr(model, field.name, None)) for field in fields
    )


@contextmanager
def seeded_rng(seed: int, device: torch.device) -> Iterator[None]:
    """Temporarily seed the global generators of torch, NumPy and Python.

    Torch's get `seed ^ 1`, to be independent of the latent generator, which uses `seed`.
    """
    # Avoid torch.manual_seed, which takes a third as long as computing a small gradient.
    generators = [torch.default_generator]
    if device.type == "cuda":
        generators.append(torch.cuda.default_generators[device.index or 0])
    states = [generator.get_state() for generator in generators]
    try:
        for generator in generators:
            generator.manual_seed(seed ^ 1)
        with _seeded_outside_torch(seed ^ 2):  # with torch's seed, NumPy would draw the same bits
            yield
    finally:
        for generator, state in zip(generators, states, strict=True):
            generator.set_state(state)


def update_seed(seed: int, step: int) -> int:
    """Return the seed for an optimizer that draws noise, from that of the run."""
    return zlib.crc32(f"{seed}/{step}".encode())


@contextmanager
def eval_mode(network: nn.Module) -> Iterator[None]:
    """Temporarily put the network in eval mode, then restore each module's mode."""
    modes = {module: module.training for module in network.modules()}
    network.eval()
    try:
        yield
    finally:
        _set_modes(modes)


def _set_modes(modes: Mapping[nn.Module, bool]) -> None:
    """Call each module's own `train`, parents first. It may unfold weights or clear a cache."""
    for module, mode in modes.items():
        if module.training != mode:
            module.train(mode)
            module.training = mode


def for_inference(network: nn.Module) -> nn.Module:
    """Put a network in eval mode and return it, which its own `train` need not do."""
    network.eval()
    return network


def infer[T](compute: Callable[[], T]) -> T:
    """Call a function without autograd, or with it if the function takes derivatives itself."""
    try:
        with torch.no_grad():
            return compute()
    except RuntimeError as e:
        if "grad" not in str(e):
            raise
    with torch.enable_grad():
        return compute()


class Graphs(list[dict[str, Tensor]]):
    """The graphs of a batch, if they differ in size. Each is a batch of one."""


def model_tensors(
    model: Model,
    arrays: Mapping[str, Array],
    *,
    where: str,
    device: torch.device,
    step: int,
    copies: dict[str, DeviceCopy] | None = None,
) -> Any:
    """Return a normalised batch as a model's input; raise DataError if an array is invalid."""
    if ragged.is_ragged(arrays) and ragged.collates(model):
        return collated(model, ragged.split(arrays), where=where, device=device)
    if ragged.is_ragged(arrays):
        graphs = ragged.singly(arrays)
        return Graphs(
            model_tensors(model, g, where=where, device=device, step=step) for g in graphs
        )
    return context_tensors(arrays, step) | to_tensors(
        arrays, model.needs(), where=where, device=device, masked=field_names(model), copies=copies
    )


def loss_terms(
    model: Model,
    network: nn.Module,
    arrays: Mapping[str, Tensor] | Graphs,
    generator: torch.Generator | None = None,
) -> Mapping[str, Tensor]:
    """Return a model's loss terms; raise ConfigError unless they are scalars with a "total"."""
    if isinstance(arrays, Graphs):
        each = [loss_terms(model, network, graph, generator) for graph in arrays]
        return {name: torch.stack([terms[name] for terms in each]).mean() for name in each[0]}
    try:
        if isinstance(arrays, Mapping) and STEP in arrays and takes_context(model):
            return captured(partial(_terms_with_context, model))(network, arrays, generator)
        losses = model.losses if ModelAttributes(model).marks_captured else captured(model.losses)
        return checked_terms(losses(network, arrays, generator))
    except Exception as e:
        explain_failure(e, model, network, arrays)
        raise


def _terms_with_context(
    model: Any, network: nn.Module, arrays: Mapping[str, Tensor], generator: torch.Generator | None
) -> Mapping[str, Tensor]:
    """Call a plug-in's `losses` for each step of a batch, and advance with its `predict`."""
    target = ModelAttributes(model).target

    def terms_of(step: Mapping[str, Tensor]) -> Mapping[str, Tensor]:
        context = LossContext(step, target=target, training=generator is not None)
        result = model.losses(network, without_context(step), generator, context=context)
        return checked_terms(result)

    history = int(arrays[HISTORY].max()) if HISTORY in arrays else 0
    first: dict[str, Any] = {name: tensor[0] for name, tensor in arrays.items()}
    if count_steps(first, history) == 1:
        return terms_of(arrays)
    if not supports(model, Predicts):
        raise ConfigError(
            f"learners.model: with unroll, {type(model).__name__} needs a method predict(network, "
            f"arrays) that returns {{'{TARGET}': the next frame}}."
        )
    rollout = TrainingRollout(arrays, history)
    terms = []
    for step in range(rollout.steps):
        terms.append(terms_of(rollout.arrays(step)))
        if step + 1 < rollout.steps:
            rollout.advance(model.predict(network, without_context(rollout.arrays(step)))[TARGET])
    return mean_over_steps(terms)


def checked_terms(result: Any) -> Mapping[str, Tensor]:
    """Return the result of a loss as terms; see `loss_terms`."""
    terms = result if isinstance(result, Mapping) else {"total": result}
    if "total" not in terms:
        raise ConfigError(
            f"learners.model: the loss terms must include 'total', got {sorted(terms)}."
        )
    for name, term in terms.items():
        if not isinstance(term, Tensor) or term.numel() != 1:
            got = f"shape {tuple(term.shape)}" if isinstance(term, Tensor) else type(term).__name__
            raise ConfigError(
                f"learners.model: the loss '{name}' must be a scalar tensor, got {got}."
            )
    return terms

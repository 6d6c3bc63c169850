"""The inference methods of a model as one deterministic function of named tensors."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from learners.networks import infer
from workflow.data.abilities.model_abilities import (
    Draws,
    Encodes,
    ModelAttributes,
    Predicts,
    Reconstructs,
    supports,
)
from workflow.errors import ConfigError

_PROTOCOLS: dict[str, Callable[..., object]] = {
    "predict": Predicts,
    "reconstruct": Reconstructs,
    "encode": Encodes,
    "draw": Draws,
}
METHODS = tuple(_PROTOCOLS)
NOISE = "noise"  # the input (samples, n) of standard normal values that `draw` uses
Output = tuple[str, str]  # a method, and the sample array whose units its result has, or ""


def declared_methods(model: object) -> list[str]:
    """Return the inference methods that a model defines."""
    return [method for method, protocol in _PROTOCOLS.items() if supports(model, protocol)]


def choose_methods(model: Any, method: str | None) -> list[str]:
    """Return the given method or, by default, all that need no noise, or else `draw`."""
    there = declared_methods(model)
    if method and method not in there:
        raise ConfigError(
            f"--method {method}: {type(model).__name__} has {', '.join(there) or 'no methods'}."
        )
    return [method] if method else [name for name in there if name != "draw"] or there


def call_methods(
    model: Any, network: nn.Module, tensors: Mapping[str, Tensor], methods: Sequence[str]
) -> dict[Output, Tensor]:
    """Return the normalised results (samples, ...). `draw` gives one cloud per sample."""
    cloud = ModelAttributes(model).cloud
    results: dict[Output, Tensor] = {}
    for method in methods:
        # Copy, because a network may change its input in place.
        arrays = {name: tensor.clone() for name, tensor in tensors.items() if name != NOISE}
        if NOISE in model.needs() and NOISE in tensors:
            arrays[NOISE] = tensors[NOISE].clone()
        if method == "predict":
            results |= {(method, n): t for n, t in model.predict(network, arrays).items()}
        elif method == "draw":
            with _GivenNoise(None if NOISE in arrays else tensors.get(NOISE)):
                results[method, cloud] = _draw(model, network, arrays)
        elif method == "encode":
            results[method, ""] = model.encode(network, arrays)
        else:
            results[method, cloud] = model.reconstruct(network, arrays)
    return results


def noise_size(model: Any, network: nn.Module, tensors: Mapping[str, Tensor]) -> int:
    """Return the number of random values that `draw` uses per sample."""
    with _GivenNoise(None) as counter:
        infer(lambda: _draw(model, network, tensors))
    return int(counter.used)


def _draw(model: Any, network: nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
    generator = torch.Generator().manual_seed(0)
    drawn: Tensor = model.draw(network, arrays, clouds=1, generator=generator)
    return drawn[:, 0]


class _GivenNoise(TorchFunctionMode):
    """Answers `torch.randn` and `torch.rand` from successive columns of `noise`, if it is given."""

    def __init__(self, noise: Tensor | None) -> None:
        self.noise, self.used = noise, 0

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in (torch.randn, torch.rand) and args:
            shape = args[0] if isinstance(args[0], Sequence) else args
            first, self.used = self.used, self.used + math.prod(shape[1:])
            if self.noise is not None:
                normal = self.noise[:, first : self.used].reshape(shape)
                return normal if func is torch.randn else torch.special.ndtr(normal)
        return func(*args, **(kwargs or {}))

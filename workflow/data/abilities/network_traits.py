"""What a network declares about itself. Needs no PyTorch."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from workflow.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class NetworkTraits:
    """The value of a module's optional attribute `traits`.

    Attributes:
        adds_input: Whether the output is the latest input frame plus a correction. With
            `predict_change`, Billow sets the module's own `adds_input` to False, and its traits
            must then follow.
        learning_rate: That of `Soap` for `lr: auto`, with new weights and batches of 8 or more.
        rate_follows_batch: Whether rollouts need a rate in proportion to a smaller batch.
        reach: An output cell depends only on input cells up to this many away. With None, that
            is measured. With `math.inf`, a large grid is never divided into tiles.
        stride: Shifting the input by a multiple of so many cells only shifts the output.
        periodic: Whether the network wraps around all axes, or around each, in array order.
        takes_periodic: Whether `forward` has a keyword `periodic`, with a flag for each axis. A
            patch is then not wrapped around the axes along which it was cut.
        bounds_memory: Whether it divides a large grid by itself, and so needs no tiles.
    """

    adds_input: bool = False
    learning_rate: float | None = None
    rate_follows_batch: bool = False
    reach: float | None = None
    stride: int = 1
    periodic: bool | Sequence[bool] | None = None
    takes_periodic: bool = False
    bounds_memory: bool = False

    def __post_init__(self) -> None:
        if not ((self.reach or 0) >= 0 and self.stride >= 1):
            raise ConfigError(
                "NetworkTraits needs a reach of 0 or more and a stride of 1 or more, got "
                f"{self.reach} and {self.stride}."
            )
        if self.learning_rate is not None and not 0 < self.learning_rate < math.inf:
            raise ConfigError(
                f"NetworkTraits.learning_rate must be positive, got {self.learning_rate}."
            )

    def periodic_axes(self, dimensions: int) -> list[bool]:
        """Return one flag for each axis of a grid."""
        if isinstance(self.periodic, Sequence) and len(self.periodic) == dimensions:
            return [*map(bool, self.periodic)]
        return [self.periodic is True] * dimensions


def declared_by(module: Any) -> NetworkTraits | None:
    """Return a module's own traits."""
    traits = getattr(module, "traits", None)
    return traits if isinstance(traits, NetworkTraits) else None


def traits_of(network: Any) -> NetworkTraits:
    """Return the traits of a network, or what follows from those of its modules.

    The layers around a module may see further than it does, so its reach does not carry over.
    """
    if own := declared_by(network):
        return own
    declaring = [module for module in network.modules() if declared_by(module)]
    if not declaring:
        return NetworkTraits(periodic=_pads_circularly(network) or None)
    inner = [module.traits for module in declaring]
    first = inner[0]
    has_other_weights = _count_weights(declaring[0]) < _count_weights(network) / 2
    return NetworkTraits(
        adds_input=any(one.adds_input for one in inner),
        learning_rate=None if has_other_weights else first.learning_rate,
        rate_follows_batch=first.rate_follows_batch and not has_other_weights,
        periodic=first.periodic if all(one.periodic == first.periodic for one in inner) else None,
    )


class NetworkFacts(NamedTuple):
    """What the driver knows of a network without keeping it."""

    traits: NetworkTraits = NetworkTraits()
    has_stencil: bool = False
    parameter_count: int = 0

    @classmethod
    def of(cls, network: Any) -> NetworkFacts:
        traits = traits_of(network)
        return cls(traits, _has_stencil(network, traits.reach), _count_weights(network))


def _has_stencil(network: Any, reach: float | None) -> bool:
    """Return whether a network combines a fixed number of neighbouring cells."""
    if reach is not None:
        return 0 < reach < math.inf
    sizes = (getattr(module, "kernel_size", None) for module in network.modules())
    return any(isinstance(size, tuple) and math.prod(size) > 1 for size in sizes)


def _pads_circularly(network: Any) -> bool:
    return any(getattr(one, "padding_mode", "") == "circular" for one in network.modules())


def _count_weights(module: Any) -> int:
    """A lazy parameter has no size yet, and its `data` is empty."""
    return sum(parameter.data.numel() for parameter in module.parameters())

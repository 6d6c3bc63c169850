"""Normalising flows between the latents of particle clouds and their emitted spectra.

    Joint         latent <-> spectrum and noise, as in the Artificial Scientist
    Conditional   latent <-> noise, given the spectrum

Both predict the spectrum of a latent and sample latents for a spectrum. With N(0, 1) noise, the
samples have a density p(latent | spectrum) that can be trained by maximum likelihood.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import torch
from torch import Tensor, nn

from learners.components.coupling import CouplingNetwork
from learners.components.decoders import perceptron
from workflow.data.plugins import MAX_REPEATS, MAX_SIZE, at_most
from workflow.errors import ConfigError


class FlowOutput(NamedTuple):
    """The result of a flow's forward pass on latents with known spectra."""

    spectrum: Tensor  # (batch, frequencies) predicted spectrum
    noise: Tensor  # (batch, latent) noise that `inward` maps back to the latent
    volume: Tensor  # (batch,) log-determinant of the Jacobian from latent to noise


class FlowNetwork(Protocol):
    """The module that a flow plug-in builds. Hints are appended to every input spectrum."""

    fixed: int  # number of leading noise dimensions that only blur the spectrum

    def predict(self, latent: Tensor) -> Tensor:
        """Predict spectra (batch, frequencies) from latents (batch, latent)."""
        ...

    def outward(self, latent: Tensor, spectrum: Tensor) -> FlowOutput: ...

    def inward(self, noise: Tensor, spectrum: Tensor) -> Tensor:
        """Map noise (batch, latent) to latents that are consistent with the spectra."""
        ...


class Flow(Protocol):
    """A plug-in that describes a flow; a frozen dataclass."""

    def build(self, *, latent: int, frequencies: int, hints: int = 0) -> nn.Module:
        """Build a `FlowNetwork`.

        Args:
            latent: Latent dimension.
            frequencies: Total length of the spectra.
            hints: Number of extra conditioning values, which are not predicted.
        """
        ...


@dataclass(frozen=True, kw_only=True)
class Joint:
    """One invertible network that maps a latent to the spectrum followed by noise.

    It requires latent >= frequencies and does not support hints.

    Attributes:
        blocks: Number of coupling blocks.
        hidden: Hidden width of the blocks.
        clamp: Bound on the log-scale of each coupling.
        blur: Tolerated error of the predicted spectrum, in standard deviations.
    """

    blocks: int = 4
    hidden: int = 64
    clamp: float = 2.0
    blur: float = 0.1

    def __post_init__(self) -> None:
        at_most(self, MAX_REPEATS, "blocks")
        at_most(self, MAX_SIZE, "hidden")
        _check(self)
        if not self.blur > 0:
            raise ConfigError(f"Joint requires blur > 0, got {self.blur}.")

    def build(self, *, latent: int, frequencies: int, hints: int = 0) -> nn.Module:
        if hints:
            raise ConfigError(
                f"Joint does not support hints because it predicts all of its inputs, got {hints} "
                "hint values. Use learners.flows:Conditional."
            )
        if latent < frequencies:
            raise ConfigError(
                f"Joint requires a latent of at least {frequencies} dimensions, one per frequency, "
                f"got {latent}. Enlarge the latent, or use learners.flows:Conditional."
            )
        network = CouplingNetwork(latent, blocks=self.blocks, hidden=self.hidden, clamp=self.clamp)
        return JointNetwork(network, frequencies, self.blur)


class JointNetwork(nn.Module):
    """See Joint and FlowNetwork."""

    def __init__(self, network: CouplingNetwork, frequencies: int, blur: float) -> None:
        super().__init__()
        self.network, self.fixed, self.blur = network, frequencies, blur

    def predict(self, latent: Tensor) -> Tensor:
        spectrum: Tensor = self.network(latent)[0][:, : self.fixed]
        return spectrum

    def outward(self, latent: Tensor, spectrum: Tensor) -> FlowOutput:
        image, volume = self.network(latent)
        predicted, noise = image.tensor_split([self.fixed], dim=1)
        off = (predicted - spectrum) / self.blur
        volume = volume - self.fixed * math.log(self.blur)
        return FlowOutput(predicted, torch.cat([off, noise], dim=1), volume)

    def inward(self, noise: Tensor, spectrum: Tensor) -> Tensor:
        off, noise = noise.tensor_split([self.fixed], dim=1)
        return self.network.inverse(torch.cat([spectrum + self.blur * off, noise], dim=1))


@dataclass(frozen=True, kw_only=True)
class Conditional:
    """An invertible network conditioned on the spectrum, with a separate spectrum predictor.

    The latent may be smaller than the spectrum and need not encode the spectrum's noise.

    Attributes:
        blocks: Number of coupling blocks.
        hidden: Hidden width of the blocks and of the spectrum predictor.
        clamp: Bound on the log-scale of each coupling.
        summary: Size of the spectrum embedding that conditions the flow.
        layers: Hidden widths of the embedding. Use (), a linear map, with little data.
    """

    blocks: int = 4
    hidden: int = 64
    clamp: float = 2.0
    summary: int = 32
    layers: tuple[int, ...] = (64,)

    def __post_init__(self) -> None:
        at_most(self, MAX_REPEATS, "blocks")
        at_most(self, MAX_SIZE, "hidden", "summary", "layers")
        _check(self)
        if min([self.summary, *self.layers]) < 1:
            raise ConfigError(f"Conditional: summary and layers must be at least 1, got {self}.")

    def build(self, *, latent: int, frequencies: int, hints: int = 0) -> nn.Module:
        network = CouplingNetwork(
            latent,
            blocks=self.blocks,
            hidden=self.hidden,
            clamp=self.clamp,
            condition=self.summary + hints,
        )
        summary = perceptron([frequencies, *self.layers, self.summary])
        emission = perceptron([latent, self.hidden, frequencies])
        return ConditionalNetwork(network, summary, emission, frequencies)


class ConditionalNetwork(nn.Module):
    """See Conditional and FlowNetwork."""

    fixed = 0

    def __init__(
        self, network: CouplingNetwork, summary: nn.Module, emission: nn.Module, frequencies: int
    ) -> None:
        super().__init__()
        self.network, self.summary, self.emission = network, summary, emission
        self.frequencies = frequencies

    def predict(self, latent: Tensor) -> Tensor:
        spectrum: Tensor = self.emission(latent)
        return spectrum

    def outward(self, latent: Tensor, spectrum: Tensor) -> FlowOutput:
        return FlowOutput(self.predict(latent), *self.network(latent, self._condition(spectrum)))

    def inward(self, noise: Tensor, spectrum: Tensor) -> Tensor:
        return self.network.inverse(noise, self._condition(spectrum))

    def _condition(self, conditions: Tensor) -> Tensor:
        """Concatenate the spectrum embedding and the unchanged hints."""
        spectrum, hints = conditions.tensor_split([self.frequencies], dim=1)
        return torch.cat([self.summary(spectrum), hints], dim=1)


def _check(flow: Joint | Conditional) -> None:
    if min(flow.blocks, flow.hidden) < 1 or not flow.clamp > 0:
        raise ConfigError(f"The flow requires blocks >= 1, hidden >= 1 and clamp > 0, got {flow}.")

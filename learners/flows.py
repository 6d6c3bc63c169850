"""Invertible maps between the latents of clouds and the spectra that the clouds emit.

    Joint         latent <-> spectrum and noise, as in the Artificial Scientist
    Conditional   latent <-> noise, given the spectrum

Both answer the same two questions: what spectrum does a latent emit, and which latents could have
emitted a spectrum? The second has as many answers as there are draws of the noise; with noise of
N(0, 1) they have a density, p(latent | spectrum), which can be learnt by maximum likelihood.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import torch
from torch import Tensor, nn

from learners.coupling import CouplingNetwork
from learners.decoders import perceptron
from workflow.errors import ConfigError
from workflow.plugins import MAX_REPEATS, MAX_SIZE, at_most


class FlowOutput(NamedTuple):
    """What a flow makes of latents whose spectra are known."""

    spectrum: Tensor  # (rows, frequencies) that it would have predicted
    noise: Tensor  # (rows, latent) from which `inward` makes the latent
    volume: Tensor  # (rows,) logarithm of the volume of noise that a unit volume of latents becomes


class FlowNetwork(Protocol):
    """The module that a flow plug-in builds. Where there are hints, they follow the frequencies in
    every spectrum that it is told."""

    fixed: int  # how many numbers of the noise, the first ones, only blur the spectrum

    def predict(self, latent: Tensor) -> Tensor:
        """The spectra (rows, frequencies) that latents emit."""
        ...

    def outward(self, latent: Tensor, spectrum: Tensor) -> FlowOutput: ...

    def inward(self, noise: Tensor, spectrum: Tensor) -> Tensor:
        """Latents that could have emitted the spectra, one per draw of noise."""
        ...


class Flow(Protocol):
    """A plug-in that describes a flow; a frozen dataclass."""

    def build(self, *, latent: int, frequencies: int, hints: int = 0) -> nn.Module:
        """A FlowNetwork. hints: numbers that it is told beside a spectrum and does not predict."""
        ...


@dataclass(frozen=True, kw_only=True)
class Joint:
    """One invertible network whose output is the spectrum and, for the rest, noise."""

    blocks: int = 4
    hidden: int = 64
    clamp: float = 2.0
    blur: float = 0.1  # of the spectrum [standard deviations]: how far a prediction may be off

    def __post_init__(self) -> None:
        at_most(self, MAX_REPEATS, "blocks")
        at_most(self, MAX_SIZE, "hidden")
        _check(self)
        if not self.blur > 0:
            raise ConfigError(f"Joint: wanted blur > 0, got {self.blur}.")

    def build(self, *, latent: int, frequencies: int, hints: int = 0) -> nn.Module:
        if hints:
            raise ConfigError(
                "Joint: wanted no hints, since it predicts all that it is told, got "
                f"{hints} numbers. Use learners.flows:Conditional."
            )
        if latent < frequencies:
            raise ConfigError(
                f"Joint: wanted a latent of at least {frequencies} numbers, one per frequency, got "
                f"{latent}. Enlarge the latent, or use learners.flows:Conditional."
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
    """An invertible network that is told the spectrum; another network predicts the spectrum.

    The latent may have fewer numbers than the spectrum, and what of the spectrum is chance need not
    be found in the latent.
    """

    blocks: int = 4
    hidden: int = 64
    clamp: float = 2.0
    summary: int = 32  # numbers that the network is told, made of the spectrum
    layers: tuple[int, ...] = (64,)  # between spectrum and summary; (): linear, for little data

    def __post_init__(self) -> None:
        at_most(self, MAX_REPEATS, "blocks")
        at_most(self, MAX_SIZE, "hidden", "summary", "layers")
        _check(self)
        if min([self.summary, *self.layers]) < 1:
            raise ConfigError(f"Conditional: wanted summary and layers of 1 or more, got {self}.")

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

    def _condition(self, told: Tensor) -> Tensor:
        """The summary of the spectrum, and hints as they are."""
        spectrum, hints = told.tensor_split([self.frequencies], dim=1)
        return torch.cat([self.summary(spectrum), hints], dim=1)


def _check(flow: Joint | Conditional) -> None:
    if min(flow.blocks, flow.hidden) < 1 or not flow.clamp > 0:
        raise ConfigError(f"wanted blocks >= 1, hidden >= 1 and clamp > 0, got {flow}.")

"""Adapters that give a flow one vector per cloud, the code, from either kind of autoencoder.

PointCloudVAE   the code is the latent, and the flow's losses also train the encoder
CloudMixture    the code is the flow direction, each column's mean and spread, and the shape
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from learners.autoencoder import (
    CloudNetwork,
    PointCloudVAE,
    resolve_device,
    sample_latent,
)
from learners.components.decoders import perceptron
from learners.components.losses import kl_to_standard_normal
from learners.mixture import CloudMixture, Code, MixtureNetwork, to_coordinates, to_moments

CODE_NOISE = 0.05  # keeps the density finite, and stops the flow from memorising the samples
MIXING_GAIN = 2.0  # that noise then changes a counter-streaming fraction by about one point
MIN_SPREAD = 0.01  # of a coordinate that is nearly the same in all clouds
WITHIN = 0.85  # share of the clouds whose coordinate lies within its spread
TYPICAL_COORDINATE = 3.0
MAX_COORDINATE = 30.0  # beyond any cloud; a draw in the flow's far tail must not overflow


class Encoding(NamedTuple):
    """A batch of encoded clouds."""

    code: Tensor  # (batch, size); in training, a draw from a Gaussian
    variance: Tensor  # (batch, size) of that Gaussian
    losses: dict[str, Tensor]  # the autoencoder's terms, not weighted


@dataclass(frozen=True)
class VariationalCoder:
    """Codes of a `PointCloudVAE`."""

    model: PointCloudVAE

    @property
    def size(self) -> int:
        return self.model.latent

    @property
    def weights(self) -> Mapping[str, float]:
        return {"distance": 1.0, "kl": self.model.kl_weight}

    def build(self) -> nn.Module:
        return self.model.build()

    def train(
        self, network: nn.Module, cloud: Tensor, generator: torch.Generator | None
    ) -> Encoding:
        assert isinstance(network, CloudNetwork)
        mean, variance = network.encode(cloud)
        latent = sample_latent(mean, variance, generator)
        losses = {
            "distance": self.model.distance(network.decode(latent), cloud).mean(),
            "kl": kl_to_standard_normal(mean, variance).mean(),
        }
        return Encoding(latent, variance, losses)

    def encode(self, network: nn.Module, cloud: Tensor) -> Tensor:
        assert isinstance(network, CloudNetwork)
        return network.encode(cloud)[0]

    def decode(self, network: nn.Module, code: Tensor) -> Tensor:
        assert isinstance(network, CloudNetwork)
        return network.decode(code)


@dataclass(frozen=True)
class MixtureCoder:
    """Codes of a `CloudMixture`. The flow's losses do not reach the autoencoder."""

    model: CloudMixture
    noise: float = CODE_NOISE

    @property
    def size(self) -> int:
        return 1 + 2 * self.model.features + self.model.latent

    @property
    def weights(self) -> Mapping[str, float]:
        return {"cloud": 1.0, "shape": 1.0, "scale": 1.0, "summary": 1.0}

    def build(self) -> nn.Module:
        return CodingMixture(self.model).to(resolve_device(self.model.device))

    def train(
        self, network: nn.Module, cloud: Tensor, generator: torch.Generator | None
    ) -> Encoding:
        assert isinstance(network, CodingMixture)
        terms, encoded = network.mixture(cloud, generator)
        place = to_coordinates(encoded.mean, encoded.log_std).detach()
        usual = network.usual_latent(place)
        losses = {
            "cloud": terms["total"],
            "shape": functional.smooth_l1_loss(usual, encoded.latent.detach()),
            "scale": network.scale.loss(network.undirected(place)),
        }
        with torch.no_grad():
            code = network.to_vector(encoded)
        variance = torch.full_like(code, self.noise**2)
        return Encoding(sample_latent(code, variance, generator), variance, losses)

    def encode(self, network: nn.Module, cloud: Tensor) -> Tensor:
        assert isinstance(network, CodingMixture)
        return network.to_vector(network.mixture.encode(cloud)[0])

    def decode(self, network: nn.Module, code: Tensor) -> Tensor:
        assert isinstance(network, CodingMixture)
        return network.mixture.decode(network.from_vector(code))

    def summary_loss(self, summary: Tensor, code: Tensor) -> Tensor:
        """Fit the first values of spectrum summaries (batch, n) to the direction and the mixing.

        In the flow's likelihood, these two are outweighed by the code's many other values.
        """
        direction = code[:, 0].sign()
        loss = functional.softplus(-direction * summary[:, 0]).mean()
        if summary.shape[1] == 1:
            return loss
        return loss + functional.l1_loss(summary[:, 1], code[:, 1 + (self.model.focus or 0)])


def coder_for(
    model: PointCloudVAE | CloudMixture, noise: float = CODE_NOISE
) -> VariationalCoder | MixtureCoder:
    if isinstance(model, CloudMixture):
        return MixtureCoder(model, noise)
    return VariationalCoder(model)


class CodingMixture(nn.Module):
    """A `MixtureNetwork`, with a map from its codes to vectors whose density is easy to learn.

    A cloud's shape largely follows from its moments: two cold beams with a small mean have nearly
    equal weights. The vector therefore holds only the difference from the usual shape.

    The sign of the flow column's mean is a value of its own. Otherwise a density would have to
    leave a gap between two narrow modes, and would fill it with evenly mixed clouds.
    """

    def __init__(self, model: CloudMixture) -> None:
        super().__init__()
        self.coordinates = 2 * model.features
        self.flow_column = model.focus or 0
        self.mixture = MixtureNetwork(model)
        self.shape = perceptron([self.coordinates, 64, 64, model.latent])
        self.scale = CoordinateScale(self.coordinates)

    def usual_latent(self, place: Tensor) -> Tensor:
        """Predict latents (batch, latent) from the result of `to_coordinates`."""
        latent: Tensor = self.shape(place / TYPICAL_COORDINATE)
        return latent

    def undirected(self, place: Tensor) -> Tensor:
        """Remove the sign of the flow's coordinate, and resolve it more finely for mixed flows."""
        return torch.where(self._is_flow(place), MIXING_GAIN * place.abs().asinh(), place)

    def to_vector(self, code: Code) -> Tensor:
        place = to_coordinates(code.mean, code.log_std)
        direction = torch.where(place[:, self.flow_column, None] < 0, -1.0, 1.0)
        unusual = code.latent - self.usual_latent(place)
        return torch.cat([direction, self.scale(self.undirected(place)), unusual], dim=1)

    def from_vector(self, vector: Tensor) -> Code:
        direction, scaled, unusual = vector.tensor_split([1, 1 + self.coordinates], dim=1)
        undirected = self.scale.inverse(scaled)
        magnitude = (undirected / MIXING_GAIN).sinh().abs()
        directed = torch.where(direction < 0, -magnitude, magnitude)
        place = torch.where(self._is_flow(scaled), directed, undirected)
        place = place.clamp(-MAX_COORDINATE, MAX_COORDINATE)
        return Code(*to_moments(place), self.usual_latent(place) + unusual)

    def _is_flow(self, like: Tensor) -> Tensor:
        return torch.arange(self.coordinates, device=like.device) == self.flow_column


class CoordinateScale(nn.Module):
    """Centres coordinates, and magnifies those that vary by less than 1 between clouds.

    The speed of a flow differs by a few percent between boxes, which `CODE_NOISE` would hide. The
    statistics are weights, so that all learners share them as they share the others.
    """

    def __init__(self, size: int) -> None:
        super().__init__()
        self.centre = nn.Parameter(torch.zeros(size))
        self.log_spread = nn.Parameter(torch.zeros(size))

    def forward(self, place: Tensor) -> Tensor:
        return (place - self.centre) / self._unit()

    def inverse(self, scaled: Tensor) -> Tensor:
        return self.centre + scaled * self._unit()

    def loss(self, place: Tensor) -> Tensor:
        """Return a loss that is least at the mean, with `WITHIN` of the clouds within a spread."""
        square = (place - self.centre).square()
        beyond = 0.5 * (square.detach() + MIN_SPREAD**2).log() - self.log_spread
        quantile_loss = torch.maximum(WITHIN * beyond, (WITHIN - 1) * beyond)
        return (square / TYPICAL_COORDINATE**2 + quantile_loss).mean()

    def _unit(self) -> Tensor:
        return self.log_spread.clamp(max=0).exp()

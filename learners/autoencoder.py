"""A variational autoencoder of particle clouds, after the Artificial Scientist, sized by config.

Encoder: the same small network on every point, then the maximum over points (PointNet, Qi et al.
2017) or their mean (Deep Sets, Zaheer et al. 2017), then one head for the latent's mean and one for
its variance. Decoders: learners/decoders.py.
Loss: distance of the clouds + weight x KL to N(0, 1) (Kelling et al. 2025, arXiv 2501.03383).
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

import torch
from torch import Tensor, nn
from torch.nn import functional

from learners.decoders import Deconvolution, Template, perceptron
from learners.distances import Chamfer, CloudDistance
from learners.losses import kl_to_standard_normal
from workflow.errors import ConfigError
from workflow.plugins import MAX_PARTICLES, MAX_SIZE, at_most

SMALLEST_VARIANCE = 1e-8


@dataclass(frozen=True, kw_only=True)
class PointCloudVAE:
    """Model plug-in. The defaults are for a laptop: 69,000 parameters."""

    array: str = "particles"  # (rows, any number of points, features)
    features: int = 6
    encoder: tuple[int, ...] = (32, 64, 128)  # widths of the layers on each point
    pool: Literal["max", "mean"] = "max"  # over points: how far they reach, or how many are where
    heads: tuple[int, ...] = ()  # widths of hidden layers between that and the latent
    latent: int = 16
    decoder: tuple[int, ...] | Deconvolution = (64,)  # widths of a Template's hidden layers
    points: int = 128  # of the decoded cloud
    distance: CloudDistance = field(default_factory=Chamfer)
    kl_weight: float = 1e-3
    device: Literal["auto", "cpu", "cuda"] = "auto"  # auto: cuda if there is one

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "features", "encoder", "heads", "latent", "decoder")
        at_most(self, MAX_PARTICLES, "points")
        widths = self.decoder if isinstance(self.decoder, tuple) else ()
        sizes = (self.features, *self.encoder, *self.heads, self.latent, *widths, self.points)
        if min(sizes) < 1 or not self.encoder:
            raise ConfigError(
                "PointCloudVAE: wanted features, encoder widths (at least one), heads, latent, "
                f"decoder widths and points of 1 or more, got {self}."
            )
        if isinstance(self.decoder, Deconvolution):
            self.decoder.side(self.points)
        if not self.kl_weight >= 0:
            raise ConfigError(f"PointCloudVAE: wanted kl_weight >= 0, got {self.kl_weight}.")

    def needs(self) -> Mapping[str, tuple[int | None, ...]]:
        return {self.array: (None, self.features)}

    def build(self) -> CloudNetwork:
        sizes = {"latent": self.latent, "points": self.points, "features": self.features}
        if isinstance(self.decoder, Deconvolution):
            decoder = self.decoder.build(**sizes)
        else:
            decoder = Template(hidden=self.decoder, **sizes)
        on_points = [self.features, *self.encoder]
        network = CloudNetwork(on_points, self.heads, self.latent, decoder, pool=self.pool)
        return network.to(resolve_device(self.device))

    def losses(
        self, network: nn.Module, arrays: Mapping[str, Tensor], generator: torch.Generator | None
    ) -> dict[str, Tensor]:
        cloud = arrays[self.array]  # (rows, n, features)
        decoded, mean, variance = network(cloud, generator)
        distance = self.distance(decoded, cloud).mean()
        kl = kl_to_standard_normal(mean, variance).mean()
        return {"total": distance + self.kl_weight * kl, "distance": distance, "kl": kl}

    # ------------------------------------------------------------ to be judged by

    @property
    def cloud(self) -> str:
        return self.array

    def encode(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
        """Means of the latents, (rows, latent)."""
        assert isinstance(network, CloudNetwork)
        return network.encode(arrays[self.array])[0]

    def reconstruct(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
        """Clouds (rows, points, features) of these means."""
        assert isinstance(network, CloudNetwork)
        return network.decode(self.encode(network, arrays))


class CloudNetwork(nn.Module):
    """Encoder, latent, decoder."""

    def __init__(
        self,
        on_points: Sequence[int],
        heads: Sequence[int],
        latent: int,
        decoder: nn.Module,
        *,
        pool: str,
    ) -> None:
        super().__init__()
        self.pool = pool
        self.on_points = perceptron(on_points)
        self.mean = head([on_points[-1], *heads, latent])
        self.variance = head([on_points[-1], *heads, latent])
        self.decoder = decoder

    def encode(self, cloud: Tensor) -> tuple[Tensor, Tensor]:
        """Mean and variance of the latent, (rows, latent) each, of clouds (rows, n, features)."""
        features = self.on_points(cloud)
        pooled = features.mean(dim=1) if self.pool == "mean" else features.amax(dim=1)
        variance = functional.softplus(self.variance(pooled)) + SMALLEST_VARIANCE
        return self.mean(pooled), variance

    def decode(self, latent: Tensor) -> Tensor:
        """Clouds (rows, points, features) of latents (rows, latent)."""
        cloud: Tensor = self.decoder(latent)
        return cloud

    def forward(
        self, cloud: Tensor, generator: torch.Generator | None
    ) -> tuple[Tensor, Tensor, Tensor]:
        """Decoded clouds, and mean and variance of the latent. No generator: decodes the mean."""
        mean, variance = self.encode(cloud)
        latent = sample_latent(mean, variance, generator)
        return self.decode(latent), mean, variance


def head(widths: Sequence[int]) -> nn.Sequential:
    """Linear layers; hidden ones with layer norm, not batch norm, whose statistics learners would
    not share."""
    layers: list[nn.Module] = []
    for before, after in itertools.pairwise(widths[:-1]):
        layers += [nn.Linear(before, after), nn.LayerNorm(after), nn.SiLU()]
    return nn.Sequential(*layers, nn.Linear(widths[-2], widths[-1]))


def sample_latent(mean: Tensor, variance: Tensor, generator: torch.Generator | None) -> Tensor:
    """A draw of N(mean, variance); the mean when there is no generator."""
    return mean if generator is None else mean + variance.sqrt() * normal_like(mean, generator)


def normal_like(tensor: Tensor, generator: torch.Generator) -> Tensor:
    """Draws of N(0, 1), the same numbers whatever the tensor's device is."""
    return torch.randn(tensor.shape, generator=generator, device=generator.device).to(tensor)


def resolve_device(device: str) -> torch.device:
    """The torch device that a config names; "auto" is CUDA where there is one."""
    there = torch.cuda.is_available()
    if device == "cuda" and not there:
        raise ConfigError("device: wanted cuda, got a machine without it. Use device: auto or cpu.")
    return torch.device("cuda" if there and device != "cpu" else "cpu")

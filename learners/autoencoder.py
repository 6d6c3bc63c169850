"""A configurable variational autoencoder of particle clouds, after the Artificial Scientist.

The encoder applies a shared MLP to every point, pools by maximum (PointNet, Qi et al. 2017) or mean
(Deep Sets, Zaheer et al. 2017), and has one head each for the latent mean and variance. Decoders
are in learners/components/decoders.py. The loss is the cloud distance plus a weighted KL divergence
from N(0, 1) (Kelling et al. 2025, arXiv 2501.03383).
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, Literal

import torch
from torch import Tensor, nn
from torch.nn import functional

from learners.components.decoders import Deconvolution, Template, perceptron
from learners.components.distances import Chamfer, CloudDistance
from learners.components.losses import kl_to_standard_normal
from learners.components.score_units import convert, in_score_units
from workflow.data.plugins import MAX_PARTICLES, MAX_SIZE, at_most
from workflow.errors import ConfigError
from workflow.scoring.score_units import Units

SMALLEST_VARIANCE = 1e-8


@dataclass(frozen=True, kw_only=True)
class PointCloudVAE:
    """Model plug-in for a point-cloud VAE. The defaults suit a laptop.

    Attributes:
        array: Name of the input array, of shape (batch, any number of points, features).
        features: Columns per point.
        encoder: Layer widths of the per-point MLP.
        pool: Pooling over points. "max" captures a cloud's extent and "mean" its density.
        heads: Hidden layer widths between the pooling and the latent.
        latent: Latent dimension.
        decoder: Hidden layer widths of a `Template` decoder, or a `Deconvolution`.
        points: Points per decoded cloud.
        distance: Reconstruction loss.
        kl_weight: Weight of the KL term.
        device: Device to train on; "auto" uses CUDA if available.
    """

    array: str = "particles"
    features: int = 6
    encoder: tuple[int, ...] = (32, 64, 128)
    pool: Literal["max", "mean"] = "max"
    heads: tuple[int, ...] = ()
    latent: int = 16
    decoder: tuple[int, ...] | Deconvolution = (64,)
    points: int = 128
    distance: CloudDistance = field(default_factory=Chamfer)
    kl_weight: float = 1e-3
    device: Literal["auto", "cpu", "cuda"] = "auto"

    gradients_only: ClassVar[bool] = True

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "features", "encoder", "heads", "latent", "decoder")
        at_most(self, MAX_PARTICLES, "points")
        widths = self.decoder if isinstance(self.decoder, tuple) else ()
        sizes = (self.features, *self.encoder, *self.heads, self.latent, *widths, self.points)
        if min(sizes) < 1 or not self.encoder:
            raise ConfigError(
                "PointCloudVAE needs at least one encoder layer, and features, encoder, heads, "
                f"latent, decoder and points must be at least 1, got {self}."
            )
        if isinstance(self.decoder, Deconvolution):
            self.decoder.side(self.points)
        if not self.kl_weight >= 0:
            raise ConfigError(f"PointCloudVAE requires kl_weight >= 0, got {self.kl_weight}.")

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
        cloud = arrays[self.array]  # (batch, n, features)
        decoded, mean, variance = network(cloud, generator)

        def terms_in(units: Units) -> dict[str, Tensor]:
            pair = (convert(units, self.array, points) for points in (decoded, cloud))
            distance = self.distance(*pair).mean()
            kl = kl_to_standard_normal(mean, variance).mean()
            return {"total": distance + self.kl_weight * kl, "distance": distance, "kl": kl}

        return in_score_units(terms_in)

    # ------------------------------------------------------------ evaluation

    @property
    def cloud(self) -> str:
        return self.array

    def encode(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
        """Return the latent means, (batch, latent)."""
        assert isinstance(network, CloudNetwork)
        return network.encode(arrays[self.array])[0]

    def reconstruct(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
        """Decode the latent means into clouds (batch, points, features)."""
        assert isinstance(network, CloudNetwork)
        return network.decode(self.encode(network, arrays))


class CloudNetwork(nn.Module):
    """The encoder and decoder of a `PointCloudVAE`."""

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
        """Encode clouds (batch, n, features) into a mean and a variance, each (batch, latent)."""
        features = self.on_points(cloud)
        pooled = features.mean(dim=1) if self.pool == "mean" else features.amax(dim=1)
        variance = functional.softplus(self.variance(pooled)) + SMALLEST_VARIANCE
        return self.mean(pooled), variance

    def decode(self, latent: Tensor) -> Tensor:
        """Decode latents (batch, latent) into clouds (batch, points, features)."""
        cloud: Tensor = self.decoder(latent)
        return cloud

    def forward(
        self, cloud: Tensor, generator: torch.Generator | None
    ) -> tuple[Tensor, Tensor, Tensor]:
        """Return (decoded clouds, mean, variance); without a generator, decode the mean."""
        mean, variance = self.encode(cloud)
        latent = sample_latent(mean, variance, generator)
        return self.decode(latent), mean, variance


def head(widths: Sequence[int]) -> nn.Sequential:
    """Build an MLP with layer norm; batch norm statistics would differ between learners."""
    layers: list[nn.Module] = []
    for before, after in itertools.pairwise(widths[:-1]):
        layers += [nn.Linear(before, after), nn.LayerNorm(after), nn.SiLU()]
    return nn.Sequential(*layers, nn.Linear(widths[-2], widths[-1]))


def sample_latent(mean: Tensor, variance: Tensor, generator: torch.Generator | None) -> Tensor:
    """Sample from N(mean, variance), or return the mean if `generator` is None."""
    return mean if generator is None else mean + variance.sqrt() * normal_like(mean, generator)


def normal_like(tensor: Tensor, generator: torch.Generator) -> Tensor:
    """Sample N(0, 1) in the shape of `tensor`, with the same values on every device."""
    values = torch.randn(tensor.shape, generator=generator, device=generator.device)
    return values.to(tensor, non_blocking=not tensor.is_cpu)


def resolve_device(device: str) -> torch.device:
    """Return the torch device for a config value; "auto" selects CUDA if available."""
    there = torch.cuda.is_available()
    if device == "cuda" and not there:
        raise ConfigError(
            "device is cuda, but CUDA is not available on this machine. Use device: auto or cpu."
        )
    return torch.device("cuda" if there and device != "cpu" else "cpu")

"""An autoencoder of particle clouds whose decoder is a Gaussian mixture, trained by likelihood.

    cloud -> mean and standard deviation of each column ---------------------------+
          -> standardised cloud -> mean pooling -> latent -> mixture of Gaussians -+-> cloud

The network learns only the shape of a cloud. Position and size are measured, because the beams of a
plasma can be a thousand times narrower than the distance between them.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, Literal, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from learners.autoencoder import normal_like, resolve_device
from learners.components.decoders import perceptron
from learners.components.score_units import in_score_units
from workflow.data.plugins import MAX_PARTICLES, MAX_SIZE, at_most
from workflow.errors import ConfigError

RESOLUTION = 0.03  # smallest width of a component, in standard deviations of its cloud
MIN_STD = 1e-7  # of a constant column, in normalised units
NEGLIGIBLE = 30.0  # [ln]; smaller terms are clamped, as subnormal numbers are slow
GAUSSIAN = 0.5 * math.log(2 * math.pi * math.e)  # entropy of N(0, 1) [nats]
REACH, LEVELS = 3.0, 48  # distribution functions are compared at LEVELS points within REACH std
DISTANCE_WEIGHT = 3.0
FOCUS_WEIGHT, FOCUS_NOISE = 6.0, 0.5  # on the distance of one column; on the others' statistics


@dataclass(frozen=True, kw_only=True)
class CloudMixture:
    """Model plug-in that encodes a particle cloud and decodes its density.

    The loss is `likelihood + 3 * distance`. Both terms refer to the standardised cloud:

        likelihood   log2(1 + e^d), where d is the negative log-likelihood per column minus that
                     of one Gaussian. It is positive, and below 1 if the mixture fits better.
        distance     Wasserstein distance W1 of each column, within three standard deviations

    Attributes:
        array: Name of the input array, of shape (batch, any number of points, features).
        features: Columns per point.
        encoder: Layer widths of the per-point MLP.
        latent: Learned values per cloud, in addition to two moments per column.
        decoder: Hidden layer widths between the latent and the mixture.
        components: Gaussians in the mixture.
        points: Points per decoded cloud. Training uses a random subset of larger clouds.
        focus: A column to favour. Its distance counts six times, and the shape statistics of the
            others get noise in training, so that a few boxes do not tie its shape to theirs.
        device: Device to train on; "auto" uses CUDA if available.
    """

    gradients_only: ClassVar[bool] = True

    array: str = "particles"
    features: int = 6
    encoder: tuple[int, ...] = (32, 32)
    latent: int = 8
    decoder: tuple[int, ...] = (64,)
    components: int = 12
    points: int = 256
    focus: int | None = None
    device: Literal["auto", "cpu", "cuda"] = "auto"

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "features", "encoder", "latent", "decoder", "components")
        at_most(self, MAX_PARTICLES, "points")
        sizes = (self.features, *self.encoder, self.latent, *self.decoder, self.points)
        if min(sizes) < 1 or not self.encoder or self.components < 2:
            raise ConfigError(
                "CloudMixture needs at least one encoder layer and two components, and features, "
                f"encoder, latent, decoder and points must be at least 1, got {self}."
            )
        if self.focus is not None and not 0 <= self.focus < self.features:
            raise ConfigError(
                f"CloudMixture.focus must be 0 to {self.features - 1}, got {self.focus}."
            )

    def needs(self) -> Mapping[str, tuple[int | None, ...]]:
        return {self.array: (None, self.features)}

    def build(self) -> MixtureNetwork:
        return MixtureNetwork(self).to(resolve_device(self.device))

    def losses(
        self, network: nn.Module, arrays: Mapping[str, Tensor], generator: torch.Generator | None
    ) -> dict[str, Tensor]:
        terms = dict(network(arrays[self.array], generator)[0])
        return in_score_units(lambda units: terms)  # each cloud is standardised, so it has none

    @property
    def copies_moments(self) -> bool:
        return True

    @property
    def cloud(self) -> str:
        return self.array

    def encode(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
        """Return each column's mean and ln std, and the latent: (batch, 2 * features + latent)."""
        assert isinstance(network, MixtureNetwork)
        return torch.cat(network.encode(arrays[self.array])[0], dim=1)

    def reconstruct(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
        """Return clouds (batch, points, features) that follow the decoded densities."""
        assert isinstance(network, MixtureNetwork)
        return network.decode(network.encode(arrays[self.array])[0])


class Code(NamedTuple):
    """Encoded clouds."""

    mean: Tensor  # (batch, features)
    log_std: Tensor  # (batch, features)
    latent: Tensor  # (batch, latent)


class Gaussians(NamedTuple):
    """One mixture of axis-aligned Gaussians per row."""

    log_weight: Tensor  # (batch, components)
    mean: Tensor  # (batch, components, features)
    variance: Tensor  # (batch, components, features)

    def log_density(self, points: Tensor) -> Tensor:
        """Return ln p (batch, n) of points (batch, features, n).

        Expanding the square gives two matrix products, which are several times faster than
        `torch.distributions.MixtureSameFamily`.
        """
        slope = self.mean / self.variance
        constant = (self.mean * slope + (2 * math.pi * self.variance).log()).sum(dim=2)
        with torch.autocast(points.device.type, enabled=False):  # the two terms nearly cancel
            log = slope @ points - (0.5 / self.variance) @ points.square()
        log = log + (self.log_weight - 0.5 * constant)[..., None]
        top = log.detach().amax(dim=1)
        return (log - top[:, None]).clamp(min=-NEGLIGIBLE).exp().sum(dim=1).log() + top

    def distance(self, points: Tensor, shift: Tensor | float) -> Tensor:
        """Return W1 (batch, features) from points (batch, features, n), as the area between CDFs.

        Unlike a distance between samples, this has a gradient with respect to the weights. `shift`
        in [0, 1) places the grid of the integral.
        """
        step = 2 * REACH / LEVELS
        grid = (torch.arange(LEVELS, device=points.device) + shift) * step - REACH
        # The first level above each point. Counting these is much faster than sorting the points.
        above = ((points - grid[0]) / step + 1).long().clamp(0, LEVELS)
        counts = above.new_zeros(*points.shape[:2], LEVELS + 1)
        below = counts.scatter_add(2, above, torch.ones_like(above)).cumsum(dim=2)[..., :LEVELS]
        z = (grid - self.mean[..., None]) * (2 * self.variance).rsqrt()[..., None]
        cdf = (self.log_weight.exp()[..., None, None] * z.clamp(-4, 4).erf()).sum(dim=1) / 2 + 0.5
        return step * (cdf - below / points.shape[2]).abs().sum(dim=2)

    def quasi_sample(self, points: int) -> Tensor:
        """Return evenly distributed points (batch, points, features), without random draws."""
        batch, components, features = self.mean.shape
        features = int(features)  # a tensor while TorchScript traces
        level, noise = (t.to(self.mean) for t in _quasi_random(points, features))
        chosen = torch.searchsorted(self.log_weight.exp().cumsum(dim=1), level.repeat(batch, 1))
        chosen = chosen.clamp(max=components - 1)[..., None].expand(-1, -1, features)
        return self.mean.gather(1, chosen) + self.variance.sqrt().gather(1, chosen) * noise


class MixtureNetwork(nn.Module):
    """The encoder and decoder of a `CloudMixture`."""

    def __init__(self, model: CloudMixture) -> None:
        super().__init__()
        features, self.points, self.focus = model.features, model.points, model.focus
        self.on_points = perceptron([features, *model.encoder])
        self.head = perceptron([model.encoder[-1] + 4 * features, 64, model.latent])
        outputs = model.components * (1 + 2 * features)
        self.decoder = perceptron([model.latent, *model.decoder, outputs])
        self.centres = nn.Parameter(torch.randn(model.components, features))

    def encode(
        self, cloud: Tensor, generator: torch.Generator | None = None
    ) -> tuple[Code, Tensor]:
        """Encode clouds (batch, n, f); also return them standardised, (batch, f, n)."""
        mean, std, standard = standardise(cloud)
        shape = shape_statistics(standard)
        if generator is not None and self.focus is not None:
            noise = FOCUS_NOISE * normal_like(shape, generator)
            noise[:, self.focus :: cloud.shape[2]] = 0
            shape = shape + noise
        if generator is not None and cloud.shape[1] > self.points:
            order = torch.randperm(cloud.shape[1], generator=generator, device=generator.device)
            standard = standard[..., order[: self.points].to(cloud.device, non_blocking=True)]
        pooled = self.on_points(standard.mT).mean(dim=1)
        return Code(mean, std.log(), self.head(torch.cat([pooled, shape], dim=1))), standard

    def density(self, latent: Tensor) -> Gaussians:
        """Return the densities of the standardised clouds, scaled to mean 0 and variance 1."""
        components, features = self.centres.shape
        out = self.decoder(latent).float().unflatten(1, (components, -1))
        logit, shift, width = out.split([1, features, features], dim=2)
        log_weight = logit[..., 0].log_softmax(dim=1).clamp(min=-NEGLIGIBLE)
        mean, variance = self.centres + shift, functional.softplus(width - 1).square()
        weight = log_weight.exp()[:, None]
        mean = mean - weight @ mean
        total = weight @ (mean.square() + variance) + RESOLUTION**2
        return Gaussians(log_weight, mean * total.rsqrt(), variance / total + RESOLUTION**2)

    def decode(self, code: Code) -> Tensor:
        """Return clouds (batch, points, features) with the moments and shape of a code."""
        standard = standardise(self.density(code.latent).quasi_sample(self.points))[2].mT
        return code.mean[:, None] + code.log_std.exp()[:, None] * standard

    def forward(
        self, cloud: Tensor, generator: torch.Generator | None
    ) -> tuple[dict[str, Tensor], Code]:
        """Return the loss terms and the code of clouds (batch, n, features)."""
        code, standard = self.encode(cloud, generator)
        density = self.density(code.latent)
        excess = -density.log_density(standard).mean(dim=1) / cloud.shape[2] - GAUSSIAN
        likelihood = functional.softplus(excess).mean() / math.log(2)
        shift = 0.5 if generator is None else torch.rand((), generator=generator)
        distances = density.distance(standard, shift)
        if self.focus is not None:
            distances[:, self.focus] *= FOCUS_WEIGHT
        distance = distances.mean()
        total = likelihood + DISTANCE_WEIGHT * distance
        return {"total": total, "likelihood": likelihood, "distance": distance}, code


def standardise(cloud: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Return the mean, std and standardised columns (batch, f, n) of clouds (batch, n, f)."""
    columns = (cloud - cloud[:, :1]).mT.contiguous()  # a constant column becomes exactly zero
    offset = columns.mean(dim=2)
    columns = columns - offset[..., None]
    std = columns.square().mean(dim=2).clamp(min=MIN_STD**2).sqrt()
    return cloud[:, 0] + offset, std, columns / std[..., None]


def to_coordinates(mean: Tensor, log_std: Tensor) -> Tensor:
    """Return asinh(mean / std) and ln rms of each column, (samples, 2 * features).

    As two opposed beams mix, mean and std change together, but only the first coordinate does.
    """
    std = log_std.exp()
    return torch.cat([(mean / std).asinh(), mean.hypot(std).log()], dim=1)


def to_moments(place: Tensor) -> tuple[Tensor, Tensor]:
    """Invert `to_coordinates`."""
    angle, log_rms = place.chunk(2, dim=1)
    return log_rms.exp() * angle.tanh(), log_rms - angle.cosh().log()


def shape_statistics(standard: Tensor) -> Tensor:
    """Describe standardised columns (batch, f, n) by four statistics each, (batch, 4 * f).

    For two cold beams, the first is half the log-odds of their weights, and the second tends to
    its minimum, since kurtosis = skewness^2 + 1 holds only for two points.
    """
    square = standard.square()
    skewness, kurtosis = (square * standard).mean(dim=2), square.square().mean(dim=2)
    excess = (kurtosis - skewness.square() - 1).clamp(min=0) / (2 + skewness.square())
    deviation = standard.abs().mean(dim=2) + RESOLUTION
    found = [(skewness / 2).asinh(), 0.5 * (excess + RESOLUTION**2).log(), deviation.log()]
    return torch.cat([*found, standard.sign().mean(dim=2)], dim=1)


@functools.lru_cache(maxsize=8)
def _quasi_random(points: int, features: int) -> tuple[Tensor, Tensor]:
    """Return stratified levels (points,) and normal noise (points, features), in shuffled order."""
    engine = torch.quasirandom.SobolEngine(features, scramble=True, seed=0)  # type: ignore[no-untyped-call]
    noise = torch.special.ndtri(engine.draw(points).clamp(0.25 / points, 1 - 0.25 / points))
    order = torch.randperm(points, generator=torch.Generator().manual_seed(0))
    return (order + 0.5) / points, noise[order]

"""From the light that a plasma emits to how its particles move, and back.

    forward surrogate   cloud -> latent -> spectrum
    inversion           spectrum and noise -> latent -> cloud; a draw of noise, a cloud that fits

An autoencoder of clouds (learners/autoencoder.py) and an invertible network between its latents and
the spectra (learners/flows.py), after the Artificial Scientist (Kelling et al. 2025,
arXiv 2501.03383), learnt together.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import cast

import torch
from torch import Tensor, nn
from torch.nn import functional

from learners.autoencoder import (
    CloudNetwork,
    PointCloudVAE,
    normal_like,
    resolve_device,
    sample_latent,
)
from learners.flows import Conditional, Flow, FlowNetwork, FlowOutput
from learners.losses import kl_to_standard_normal, mmd
from workflow.errors import ConfigError

JITTER = 0.1  # of the noise in the cycle [standard deviations]


@dataclass(frozen=True, kw_only=True)
class SpectrumInversion:
    """Model plug-in. Its loss is the sum of these terms, each times its weight:

    distance        of the decoded cloud from the cloud; weight 1
    kl              of the latent from N(0, 1); the autoencoder's kl_weight
    spectrum        mean square of the error of the predicted spectrum
    posterior       KL of the cloud's latent from the latents that its spectrum could come from
    latent_mmd      how far noise and spectra are from independent N(0, 1) and spectra
    reverse_mmd     how far latents made of spectra and noise are from latents of clouds
    cycle           mean square between a latent and the one made of its own noise and its spectrum

    The Artificial Scientist has all but `posterior`, which does what the last three are for by
    maximum likelihood, row by row. A term of weight 0 is not computed. Terms that need draws (the
    two mmd) are left out of an evaluation.
    """

    spectra: Mapping[str, int] = field(default_factory=lambda: {"spectrum": 64})  # array -> length
    hints: Mapping[str, int] = field(default_factory=dict)  # likewise: told, but not predicted
    autoencoder: PointCloudVAE = field(default_factory=PointCloudVAE)
    flow: Flow = field(default_factory=Conditional)
    spectrum_noise: float = 0.0  # in spectra that the flow is told while it learns [std]
    spectrum_slope: float = 0.0  # likewise: how far the upper half of a spectrum is tilted [std]
    spectrum_weight: float = 0.3
    posterior_weight: float = 1e-3
    latent_mmd_weight: float = 0.0
    reverse_mmd_weight: float = 0.0
    cycle_weight: float = 0.0

    def __post_init__(self) -> None:
        if not self.spectra or min(self.spectra.values()) < 1:
            raise ConfigError(
                "SpectrumInversion.spectra: wanted arrays with how many frequencies each has, as "
                f"{{spectrum: 64}}, got {dict(self.spectra)}."
            )
        for name in ("spectrum_noise", "spectrum_slope"):
            if not getattr(self, name) >= 0:
                raise ConfigError(
                    f"SpectrumInversion.{name}: wanted >= 0, got {getattr(self, name)}."
                )
        if set(self.hints) & set(self.spectra) or min(self.hints.values(), default=1) < 1:
            raise ConfigError(
                "SpectrumInversion.hints: wanted arrays that are no spectra with how many "
                f"numbers each has, got {dict(self.hints)}."
            )
        for name, weight in self._weights().items():
            if not weight >= 0:
                raise ConfigError(f"SpectrumInversion.{name}_weight: wanted >= 0, got {weight}.")

    def _weights(self) -> dict[str, float]:
        return {
            "spectrum": self.spectrum_weight,
            "posterior": self.posterior_weight,
            "latent_mmd": self.latent_mmd_weight,
            "reverse_mmd": self.reverse_mmd_weight,
            "cycle": self.cycle_weight,
        }

    # ------------------------------------------------------------ what a learner asks for

    def needs(self) -> Mapping[str, tuple[int | None, ...]]:
        told = {**self.spectra, **self.hints}
        return {**self.autoencoder.needs(), **{name: (n,) for name, n in told.items()}}

    def build(self) -> nn.Module:
        flow = self.flow.build(
            latent=self.autoencoder.latent,
            frequencies=sum(self.spectra.values()),
            hints=sum(self.hints.values()),
        )
        return InversionNetwork(
            self.autoencoder.build(), flow.to(resolve_device(self.autoencoder.device))
        )

    def losses(
        self, network: nn.Module, arrays: Mapping[str, Tensor], generator: torch.Generator | None
    ) -> dict[str, Tensor]:
        assert isinstance(network, InversionNetwork)
        cloud, spectrum = arrays[self.autoencoder.array], _joined(arrays, self.spectra)
        mean, variance = network.cloud.encode(cloud)
        latent = sample_latent(mean, variance, generator)
        terms = {
            "distance": self.autoencoder.distance(network.cloud.decode(latent), cloud).mean(),
            "kl": kl_to_standard_normal(mean, variance).mean(),
        }
        weights = {"distance": 1.0, "kl": self.autoencoder.kl_weight, **self._weights()}
        told = spectrum
        if self.spectrum_noise and generator is not None:
            told = told + self.spectrum_noise * normal_like(spectrum, generator)
        if self.spectrum_slope and generator is not None:
            slopes = normal_like(spectrum.new_empty(len(spectrum), 1), generator)
            told = told + self.spectrum_slope * slopes * self._upper_half(spectrum)
        told = torch.cat([told, _joined(arrays, self.hints)], dim=1) if self.hints else told
        out = network.flow.outward(latent, told)
        if weights["spectrum"]:
            terms["spectrum"] = functional.mse_loss(out.spectrum, spectrum)
        if weights["posterior"]:
            terms["posterior"] = kl_to_posterior(out, variance).mean()
        if weights["cycle"]:
            terms["cycle"] = cycle(network.flow, latent, told, out.noise, generator)
        if weights["latent_mmd"] and generator is not None:
            noise = out.noise[:, network.flow.fixed :]
            ideal = torch.cat([normal_like(noise, generator), spectrum], dim=1)
            terms["latent_mmd"] = mmd(torch.cat([noise, spectrum], dim=1), ideal)
        if weights["reverse_mmd"] and generator is not None:
            inverted = network.flow.inward(normal_like(latent, generator), self._told(arrays))
            terms["reverse_mmd"] = mmd(inverted, latent)
        total = torch.stack([weights[name] * term for name, term in terms.items()]).sum()
        return {"total": total, **terms}

    # ------------------------------------------------------------ what it is for

    @property
    def cloud(self) -> str:
        return self.autoencoder.array

    def encode(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
        """Means of the clouds' latents, (rows, latent)."""
        assert isinstance(network, InversionNetwork)
        return self.autoencoder.encode(network.cloud, arrays)

    def reconstruct(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
        """Clouds (rows, points, features) of these means."""
        assert isinstance(network, InversionNetwork)
        return self.autoencoder.reconstruct(network.cloud, arrays)

    def predict(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """The spectra (rows, frequencies) that clouds emit, by name; normalised, as arrays."""
        assert isinstance(network, InversionNetwork)
        mean, _ = network.cloud.encode(arrays[self.autoencoder.array])
        parts = torch.split(network.flow.predict(mean), list(self.spectra.values()), dim=1)
        return dict(zip(self.spectra, parts, strict=True))

    def draw(
        self,
        network: nn.Module,
        arrays: Mapping[str, Tensor],
        *,
        clouds: int,
        generator: torch.Generator,
    ) -> Tensor:
        """Clouds that could have emitted the spectra, (rows, clouds, points, features); normalised,
        as arrays. No cloud is looked at."""
        assert isinstance(network, InversionNetwork)
        spectrum = self._told(arrays).repeat_interleave(clouds, dim=0)
        like = spectrum.new_empty(len(spectrum), self.autoencoder.latent)
        latent = network.flow.inward(normal_like(like, generator), spectrum)
        drawn_clouds = network.cloud.decode(latent)
        return drawn_clouds.reshape(-1, clouds, *drawn_clouds.shape[1:])

    def _upper_half(self, like: Tensor) -> Tensor:
        """0 up to the middle of each spectrum, then rising to 1 at its end: (frequencies,)."""
        parts = [torch.linspace(-1.0, 1.0, n).clamp(min=0.0) for n in self.spectra.values()]
        return torch.cat(parts).to(like)

    def _told(self, arrays: Mapping[str, Tensor]) -> Tensor:
        return _joined(arrays, [*self.spectra, *self.hints])


def _joined(arrays: Mapping[str, Tensor], names: Iterable[str]) -> Tensor:
    return torch.cat([arrays[name] for name in names], dim=1)


class InversionNetwork(nn.Module):
    """`cloud` and `flow`; learning rates can be set for each."""

    cloud: CloudNetwork

    def __init__(self, cloud: CloudNetwork, flow: nn.Module) -> None:
        super().__init__()
        self.cloud, self.flow = cloud, cast(FlowNetwork, flow)


def kl_to_posterior(out: FlowOutput, variance: Tensor) -> Tensor:
    """KL divergence of N(mean, variance), of which the latent is a draw, from the density that the
    flow gives latents of this spectrum: (rows,), an estimate from one draw."""
    density = out.volume - 0.5 * out.noise.square().sum(dim=1)
    return -0.5 * (1.0 + variance.log()).sum(dim=1) - density


def cycle(
    flow: FlowNetwork,
    latent: Tensor,
    spectrum: Tensor,
    noise: Tensor,
    generator: torch.Generator | None,
) -> Tensor:
    """Mean square between latents and those made of their own noise, a little moved, and the true
    spectra."""
    own = noise.detach()[:, flow.fixed :]
    if generator is not None:
        own = own + JITTER * normal_like(own, generator)
    unblurred = own.new_zeros(len(own), flow.fixed)
    back = flow.inward(torch.cat([unblurred, own], dim=1), spectrum)
    return functional.mse_loss(back, latent)

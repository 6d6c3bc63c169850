"""A model that infers particle dynamics from emitted radiation, and the reverse.

    forward surrogate   cloud -> latent -> spectrum
    inversion           spectrum and noise -> latent -> cloud (one cloud per noise sample)

It jointly trains a cloud autoencoder (learners/codes.py) and an invertible network between latents
and spectra (learners/flows.py), after the Artificial Scientist (Kelling et al. 2025, arXiv
2501.03383).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import ClassVar

import torch
from torch import Tensor, nn
from torch.nn import functional

from learners.autoencoder import PointCloudVAE, normal_like, resolve_device
from learners.codes import CODE_NOISE, MixtureCoder, VariationalCoder, coder_for
from learners.components.losses import mmd
from learners.flows import Conditional, ConditionalNetwork, Flow, FlowNetwork, FlowOutput, Joint
from learners.mixture import CloudMixture
from workflow.errors import ConfigError

JITTER = 0.1  # standard deviation of the noise perturbation in the cycle loss


@dataclass(frozen=True, kw_only=True)
class SpectrumInversion:
    """Model plug-in that maps spectra to particle clouds and back.

    The loss is a sum of these terms, weighted by `<term>_weight` unless noted:

        distance      with `PointCloudVAE`: reconstruction distance of the cloud; weight 1
        kl            with `PointCloudVAE`: KL of the latent from N(0, 1); its kl_weight
        cloud         with `CloudMixture`: its own loss; weight 1
        shape, scale  with `CloudMixture`: these fit the coordinates of the latent; weight 1
        summary       with it and `Conditional`: reads the flow direction from spectra; weight 1
        spectrum      mean squared error of the predicted spectrum
        posterior     KL of the cloud's latent from the flow's p(latent | spectrum)
        latent_mmd    MMD between (noise, spectrum) and (independent N(0, 1), spectrum)
        reverse_mmd   MMD between latents sampled from spectra and latents of clouds
        cycle         mean squared error of a latent rebuilt from its noise and spectrum

    The Artificial Scientist uses all but `posterior`, which replaces the last three with per-sample
    maximum likelihood. Flow terms of weight 0 are not computed. The MMD terms need random draws and
    are omitted in evaluation.

    Attributes:
        spectra: Name and length of each spectrum array.
        hints: Name and length of arrays that condition the flow but are not predicted.
        autoencoder: The cloud autoencoder. `CloudMixture` resolves cold beams and few
            counter-streaming electrons, which `PointCloudVAE` blurs.
        flow: The invertible network.
        contrast: If positive, the flow gets the mean of two spectra, and their difference times
            this gain. Opposite detectors differ far less than boxes do, so training would
            otherwise neglect the difference.
        code_noise: Noise added to the latent vectors of a `CloudMixture` in training. It keeps the
            flow from memorising samples, but widens every posterior.
        spectrum_noise: Noise added to the flow's input spectra in training, in standard deviations.
        spectrum_slope: Random tilt of the upper half of those spectra, in standard deviations.
        spectrum_weight: Weight of the `spectrum` term.
        posterior_weight: Weight of the `posterior` term.
        latent_mmd_weight: Weight of the `latent_mmd` term.
        reverse_mmd_weight: Weight of the `reverse_mmd` term.
        cycle_weight: Weight of the `cycle` term.
    """

    spectra: Mapping[str, int] = field(default_factory=lambda: {"spectrum": 64})
    hints: Mapping[str, int] = field(default_factory=dict)
    autoencoder: PointCloudVAE | CloudMixture = field(default_factory=PointCloudVAE)
    flow: Flow = field(default_factory=Conditional)
    contrast: float = 0.0
    code_noise: float = CODE_NOISE
    spectrum_noise: float = 0.0
    spectrum_slope: float = 0.0
    spectrum_weight: float = 0.3
    posterior_weight: float = 1e-3
    latent_mmd_weight: float = 0.0
    reverse_mmd_weight: float = 0.0
    cycle_weight: float = 0.0

    gradients_only: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if not isinstance(self.autoencoder, PointCloudVAE | CloudMixture):
            raise ConfigError(
                "SpectrumInversion.autoencoder must be a PointCloudVAE or a CloudMixture, got "
                f"{type(self.autoencoder).__name__}."
            )
        if not self.spectra or min(self.spectra.values()) < 1:
            raise ConfigError(
                "SpectrumInversion.spectra must map array names to frequency counts, such as "
                f"{{spectrum: 64}}, got {dict(self.spectra)}."
            )
        for name in ("contrast", "spectrum_noise", "spectrum_slope"):
            if not getattr(self, name) >= 0:
                raise ConfigError(
                    f"SpectrumInversion.{name} must be >= 0, got {getattr(self, name)}."
                )
        if not self.code_noise > 0:
            raise ConfigError(f"SpectrumInversion.code_noise must be > 0, got {self.code_noise}.")
        first, *others = self.spectra.values()
        if self.contrast and others != [first]:
            raise ConfigError(
                "SpectrumInversion.contrast needs two spectra of the same length, got "
                f"{dict(self.spectra)}. Set it to 0."
            )
        if self.contrast and isinstance(self.flow, Joint):
            raise ConfigError(
                "SpectrumInversion.contrast does not work with Joint, which predicts its inputs. "
                "Set it to 0, or use learners.flows:Conditional."
            )
        if set(self.hints) & set(self.spectra) or min(self.hints.values(), default=1) < 1:
            raise ConfigError(
                "SpectrumInversion.hints must map arrays that are not in spectra to positive "
                f"lengths, got {dict(self.hints)}."
            )
        for name, weight in self._weights().items():
            if not weight >= 0:
                raise ConfigError(f"SpectrumInversion.{name}_weight must be >= 0, got {weight}.")

    @property
    def _coder(self) -> VariationalCoder | MixtureCoder:
        return coder_for(self.autoencoder, self.code_noise)

    def _weights(self) -> dict[str, float]:
        return {
            "spectrum": self.spectrum_weight,
            "posterior": self.posterior_weight,
            "latent_mmd": self.latent_mmd_weight,
            "reverse_mmd": self.reverse_mmd_weight,
            "cycle": self.cycle_weight,
        }

    # ------------------------------------------------------------ training

    def needs(self) -> Mapping[str, tuple[int | None, ...]]:
        lengths = {**self.spectra, **self.hints}
        return {**self.autoencoder.needs(), **{name: (n,) for name, n in lengths.items()}}

    def build(self) -> nn.Module:
        flow = self.flow.build(
            latent=self._coder.size,
            frequencies=sum(self.spectra.values()),
            hints=sum(self.hints.values()),
        )
        return InversionNetwork(
            self._coder.build(), flow.to(resolve_device(self.autoencoder.device))
        )

    def losses(
        self, network: nn.Module, arrays: Mapping[str, Tensor], generator: torch.Generator | None
    ) -> dict[str, Tensor]:
        assert isinstance(network, InversionNetwork)
        cloud, spectrum = arrays[self.autoencoder.array], _joined(arrays, self.spectra)
        coder = self._coder
        latent, variance, terms = coder.train(network.cloud, cloud, generator)
        weights = {**coder.weights, **self._weights()}
        condition = spectrum
        if self.spectrum_noise and generator is not None:
            condition = condition + self.spectrum_noise * normal_like(spectrum, generator)
        if self.spectrum_slope and generator is not None:
            slopes = normal_like(spectrum.new_empty(len(spectrum), 1), generator)
            condition = condition + self.spectrum_slope * slopes * self._upper_half(spectrum)
        condition = self._condition(condition, arrays)
        out = network.flow.outward(latent, condition)
        if isinstance(coder, MixtureCoder) and isinstance(network.flow, ConditionalNetwork):
            summary = network.flow.summary(condition[:, : spectrum.shape[1]])
            terms["summary"] = coder.summary_loss(summary, latent)
        if weights["spectrum"]:
            terms["spectrum"] = functional.mse_loss(out.spectrum, spectrum)
        if weights["posterior"]:
            terms["posterior"] = kl_to_posterior(out, variance).mean()
        if weights["cycle"]:
            terms["cycle"] = cycle(network.flow, latent, condition, out.noise, generator)
        if weights["latent_mmd"] and generator is not None:
            noise = out.noise[:, network.flow.fixed :]
            ideal = torch.cat([normal_like(noise, generator), spectrum], dim=1)
            terms["latent_mmd"] = mmd(torch.cat([noise, spectrum], dim=1), ideal)
        if weights["reverse_mmd"] and generator is not None:
            noiseless = self._condition(spectrum, arrays)
            inverted = network.flow.inward(normal_like(latent, generator), noiseless)
            terms["reverse_mmd"] = mmd(inverted, latent)
        total = torch.stack([weights[name] * term for name, term in terms.items()]).sum()
        return {"total": total, **terms}

    # ------------------------------------------------------------ inference

    @property
    def cloud(self) -> str:
        return self.autoencoder.array

    @property
    def focus(self) -> int | None:
        """The column that the autoencoder favours, if any."""
        return self.autoencoder.focus if isinstance(self.autoencoder, CloudMixture) else None

    def encode(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
        """Return the latent means of the clouds, (samples, latent)."""
        assert isinstance(network, InversionNetwork)
        return self._coder.encode(network.cloud, arrays[self.cloud])

    def reconstruct(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
        """Decode the latent means into clouds (samples, points, features)."""
        assert isinstance(network, InversionNetwork)
        return self._coder.decode(network.cloud, self.encode(network, arrays))

    def predict(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Predict normalised spectra (samples, frequencies) from the clouds, by array name."""
        assert isinstance(network, InversionNetwork)
        mean = self.encode(network, arrays)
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
        """Sample normalised clouds (samples, clouds, points, features) from spectra and hints."""
        assert isinstance(network, InversionNetwork)
        condition = self._condition(_joined(arrays, self.spectra), arrays)
        condition = condition.repeat_interleave(clouds, dim=0)
        like = condition.new_empty(len(condition), self._coder.size)
        latent = network.flow.inward(normal_like(like, generator), condition)
        drawn_clouds = self._coder.decode(network.cloud, latent)
        return drawn_clouds.reshape(-1, clouds, *drawn_clouds.shape[1:])

    def _upper_half(self, like: Tensor) -> Tensor:
        """Return a ramp (frequencies,): 0 up to the middle of each spectrum and 1 at its end."""
        parts = [torch.linspace(-1.0, 1.0, n).clamp(min=0.0) for n in self.spectra.values()]
        return torch.cat(parts).to(like)

    def _condition(self, spectra: Tensor, arrays: Mapping[str, Tensor]) -> Tensor:
        """Return the flow's input, from the joined spectra and the hints in `arrays`."""
        if self.contrast:
            first, second = spectra.chunk(2, dim=1)
            spectra = torch.cat([(first + second) / 2, self.contrast * (first - second)], dim=1)
        return torch.cat([spectra, *(arrays[name] for name in self.hints)], dim=1)


def _joined(arrays: Mapping[str, Tensor], names: Iterable[str]) -> Tensor:
    return torch.cat([arrays[name] for name in names], dim=1)


class InversionNetwork(nn.Module):
    """The `cloud` and `flow` modules, which can have separate learning rates."""

    cloud: nn.Module
    flow: FlowNetwork

    def __init__(self, cloud: nn.Module, flow: nn.Module) -> None:
        super().__init__()
        self.cloud = cloud
        self.add_module("flow", flow)


def kl_to_posterior(out: FlowOutput, variance: Tensor) -> Tensor:
    """Estimate KL(N(mean, variance) || p(latent | spectrum)) from one draw, as (samples,)."""
    density = out.volume - 0.5 * out.noise.square().sum(dim=1)
    return -0.5 * (1.0 + variance.log()).sum(dim=1) - density


def cycle(
    flow: FlowNetwork,
    latent: Tensor,
    spectrum: Tensor,
    noise: Tensor,
    generator: torch.Generator | None,
) -> Tensor:
    """Return the MSE of latents rebuilt from their jittered noise and the true spectra."""
    own = noise.detach()[:, flow.fixed :]
    if generator is not None:
        own = own + JITTER * normal_like(own, generator)
    unblurred = own.new_zeros(len(own), flow.fixed)
    back = flow.inward(torch.cat([unblurred, own], dim=1), spectrum)
    return functional.mse_loss(back, latent)

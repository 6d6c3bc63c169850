"""A posterior over particle clouds given their radiation, calibrated while it trains.

    spectra -> ensemble -> flow direction, mean and spread of each column -> shape -> cloud

A network that learns its uncertainty from its training errors is overconfident. Here each member of
the ensemble never trains on one fold of the boxes, and the widths of the posterior are fitted only
to the members' errors on those folds. The widths are ordinary weights, so every checkpoint and
export contains them.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import ClassVar

import torch
from torch import Tensor, nn
from torch.nn import functional

from learners.autoencoder import normal_like, resolve_device
from learners.decoders import perceptron
from learners.mixture import CloudMixture, Code
from workflow.errors import ConfigError, DataError
from workflow.plugins import MAX_SIZE, at_most

CENTRAL, HALF_WIDTH = 0.8, 1.2816  # the calibrated interval, and its bound for N(0, 1)
FAST = 4.0  # factor on the few weights that must keep up with all the others
SCALE = 3.0  # typical size of the coordinates
DIRECTION_NOISE = 0.4  # share of the input noise; the direction shows in finer detail
CONFIDENCE = 8.0  # initial log-odds of a direction that is predicted as +1
MAX_INPUT = 5.0  # [std]; a frequency that is nearly constant in training can be far off later


@dataclass(frozen=True, kw_only=True)
class CalibratedInversion:
    """Model plug-in that samples clouds from spectra, and predicts spectra from clouds.

    It needs the array of `transforms.folds:Fold` in training. The loss is the sum of:

        cloud         the loss of the autoencoder
        shape         Huber loss of its latent, predicted from the moments
        spectrum      squared error of the spectra, predicted from the moments
        moments       absolute error of the members on their training folds
        direction     squared error of the flow direction on those folds
        calibration   quantile loss of the widths and Brier score of the direction, when held out

    Attributes:
        spectra: Name and length of each spectrum array.
        autoencoder: The density model of the clouds.
        folds: Number of folds, and of ensemble members.
        fold: Name of the array that labels a sample's fold.
        flow_column: Column whose mean may have either sign. The posterior has a mode for each.
        first_frequency: Index from which each spectrum is used to infer clouds. With few boxes,
            skip the coherent low frequencies, by which the members would recognise a box.
        hidden: Width of the hidden layers.
        spectrum_noise: Noise added to the input spectra in training, in standard deviations.
    """

    gradients_only: ClassVar[bool] = True

    spectra: Mapping[str, int] = field(default_factory=lambda: {"spectrum": 64})
    autoencoder: CloudMixture = field(default_factory=CloudMixture)
    folds: int = 4
    fold: str = "fold"
    flow_column: int = 0
    first_frequency: int = 0
    hidden: int = 32
    spectrum_noise: float = 0.75

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "folds", "hidden")
        if min(self.spectra.values(), default=0) < 1 or {self.fold, self.cloud} & {*self.spectra}:
            raise ConfigError(
                "CalibratedInversion.spectra must map the names of spectra to frequency counts, "
                f"such as {{spectrum: 64}}, got {dict(self.spectra)}."
            )
        for name, least in (("folds", 2), ("hidden", 1), ("spectrum_noise", 0)):
            if not getattr(self, name) >= least:
                raise ConfigError(
                    f"CalibratedInversion.{name} must be >= {least}, got {getattr(self, name)}."
                )
        if not 0 <= self.first_frequency < min(self.spectra.values()):
            raise ConfigError(
                "CalibratedInversion.first_frequency must be an index into every spectrum, got "
                f"{self.first_frequency}."
            )
        if not 0 <= self.flow_column < self.autoencoder.features:
            raise ConfigError(
                f"CalibratedInversion.flow_column must be 0 to {self.autoencoder.features - 1}, "
                f"got {self.flow_column}."
            )

    def needs(self) -> Mapping[str, tuple[int | None, ...]]:
        lengths = {**self.spectra, self.fold: self.folds}
        return {**self.autoencoder.needs(), **{name: (n,) for name, n in lengths.items()}}

    def build(self) -> PosteriorNetwork:
        return PosteriorNetwork(self).to(resolve_device(self.autoencoder.device))

    def losses(
        self, network: nn.Module, arrays: Mapping[str, Tensor], generator: torch.Generator | None
    ) -> dict[str, Tensor]:
        assert isinstance(network, PosteriorNetwork)
        of_cloud, code = network.cloud(arrays[self.cloud], generator)
        spectra, place = _joined(arrays, self.spectra), to_coordinates(code.mean, code.log_std)
        fold = _joined(arrays, [self.fold]).argmax(dim=1)
        terms = {
            "cloud": of_cloud["total"],
            "shape": functional.smooth_l1_loss(network.shape(place / SCALE), code.latent.detach()),
            "spectrum": functional.mse_loss(network.radiate(place / SCALE), spectra),
            **network.ensemble.losses(self._inputs(arrays), place, fold, generator),
        }
        return {"total": torch.stack(list(terms.values())).sum(), **terms}

    @property
    def cloud(self) -> str:
        return self.autoencoder.array

    def encode(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
        """Encode the clouds; see `CloudMixture.encode`."""
        assert isinstance(network, PosteriorNetwork)
        return self.autoencoder.encode(network.cloud, arrays)

    def reconstruct(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
        """Encode and decode the clouds, returning (rows, points, features)."""
        assert isinstance(network, PosteriorNetwork)
        return self.autoencoder.reconstruct(network.cloud, arrays)

    def predict(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Predict normalised spectra (rows, frequencies) from the clouds, by array name."""
        assert isinstance(network, PosteriorNetwork)
        code, _ = network.cloud.encode(_joined(arrays, [self.cloud]))
        spectra = network.radiate(to_coordinates(code.mean, code.log_std) / SCALE)
        return dict(zip(self.spectra, spectra.split([*self.spectra.values()], dim=1), strict=True))

    def draw(
        self,
        network: nn.Module,
        arrays: Mapping[str, Tensor],
        *,
        clouds: int,
        generator: torch.Generator,
    ) -> Tensor:
        """Sample normalised clouds (rows, clouds, points, features) from the spectra."""
        assert isinstance(network, PosteriorNetwork)
        spectra = self._inputs(arrays).repeat_interleave(clouds, dim=0)
        place = network.ensemble.sample(spectra, generator)
        drawn = network.cloud.decode(Code(*to_moments(place), network.shape(place / SCALE)))
        return drawn.reshape(-1, clouds, *drawn.shape[1:])

    def _inputs(self, arrays: Mapping[str, Tensor]) -> Tensor:
        bands = [_joined(arrays, [name])[:, self.first_frequency :] for name in self.spectra]
        return torch.cat(bands, dim=1).clamp(-MAX_INPUT, MAX_INPUT)


class PosteriorNetwork(nn.Module):
    """The modules of a `CalibratedInversion`."""

    def __init__(self, model: CalibratedInversion) -> None:
        super().__init__()
        size, hidden = 2 * model.autoencoder.features, model.hidden
        self.cloud = model.autoencoder.build()
        self.shape = perceptron([size, hidden, hidden, model.autoencoder.latent])
        self.radiate = perceptron([size, hidden, sum(model.spectra.values())])
        self.ensemble = Ensemble(model)


class Ensemble(nn.Module):
    """One regression from spectra to coordinates per fold, and their common calibration."""

    def __init__(self, model: CalibratedInversion) -> None:
        super().__init__()
        size = 2 * model.autoencoder.features
        inputs = sum(length - model.first_frequency for length in model.spectra.values())
        self.folds, self.flow, self.noise = model.folds, model.flow_column, model.spectrum_noise
        self.first = StackedLinear(model.folds, inputs, model.hidden)
        self.last = StackedLinear(model.folds, model.hidden, 2 * size)
        # No intercept: the directions in a few folds are unbalanced by chance.
        self.direction = StackedLinear(model.folds, inputs, 1, bias=False)
        self.offset = nn.Parameter(torch.zeros(model.folds, 1, 2 * size))
        self.log_gain = nn.Parameter(torch.zeros(model.folds, 1, 2 * size))
        self.log_width = nn.Parameter(torch.zeros(2, size))
        self.log_confidence = nn.Parameter(torch.zeros(1))
        self.prior = nn.Parameter(torch.zeros(1))

    def forward(self, spectra: Tensor, sign: Tensor) -> Tensor:
        """Predict coordinates (folds, rows, size), given the flow directions (rows, 1) as +-1."""
        out = self.last(functional.silu(self.first(spectra)))
        common, odd = (out * self.log_gain.exp() + self.offset).chunk(2, dim=2)
        return torch.addcmul(common, sign, odd)

    def losses(
        self, spectra: Tensor, place: Tensor, fold: Tensor, generator: torch.Generator | None
    ) -> dict[str, Tensor]:
        """Return the losses of spectra (rows, n), coordinates (rows, size) and folds (rows,)."""
        sign = torch.where(place[:, self.flow, None] < 0, -1.0, 1.0)
        noise = spectra.new_zeros(self.folds, *spectra.shape)
        if generator is not None:
            noise = self.noise * normal_like(noise, generator)
        held_out = (torch.arange(self.folds, device=fold.device)[:, None] == fold)[..., None]
        share = ~held_out / (self.folds - 1)
        with torch.no_grad():
            guess = (self(spectra, sign) * held_out).sum(dim=0)
            logit = (self._direction(spectra) * held_out).sum(dim=0)
        beyond = ((guess - place).abs() / HALF_WIDTH + 1e-6).log() - self._log_std(guess)
        width = torch.maximum(CENTRAL * beyond, (CENTRAL - 1) * beyond).mean()
        wrong = (self._direction(spectra + DIRECTION_NOISE * noise) - sign).square()
        brier = (-sign * self._log_odds(logit)).sigmoid().square().mean()
        prior = functional.softplus(-sign * FAST * self.prior).mean()
        return {
            "moments": ((self(spectra + noise, sign) - place).abs() * share).sum(dim=0).mean(),
            "direction": (wrong * share).sum(dim=0).mean(),
            "calibration": width + brier + prior,
        }

    def sample(self, spectra: Tensor, generator: torch.Generator) -> Tensor:
        """Draw coordinates (rows, size) for spectra (rows, n)."""
        forward = self._log_odds(self._direction(spectra).mean(dim=0)).sigmoid()
        lot = torch.special.ndtr(normal_like(forward, generator))
        guess: Tensor = self(spectra, torch.where(lot < forward, 1.0, -1.0)).mean(dim=0)
        return guess + self._log_std(guess).exp() * normal_like(guess, generator)

    def _log_std(self, guess: Tensor) -> Tensor:
        """Return the widths, which depend on how far the flow has mixed."""
        mixed = 1 / guess[:, self.flow, None].cosh()
        return FAST * (self.log_width[0] + self.log_width[1] * (mixed - 0.5)) - 1

    def _log_odds(self, logit: Tensor) -> Tensor:
        return CONFIDENCE * self.log_confidence.exp() * logit + FAST * self.prior.detach()

    def _direction(self, spectra: Tensor) -> Tensor:
        """Regress the flow direction (folds, rows, 1) on the spectra, whatever their brightness."""
        found: Tensor = self.direction(spectra - spectra.mean(dim=-1, keepdim=True))
        return found


class StackedLinear(nn.Module):
    """Independent linear layers: ([count,] rows, inputs) -> (count, rows, outputs)."""

    def __init__(self, count: int, inputs: int, outputs: int, *, bias: bool = True) -> None:
        super().__init__()
        self.gain = 2 / math.sqrt(inputs)  # one learning rate then suits spectra of any length
        self.weight = nn.Parameter(0.1 * torch.randn(count, inputs, outputs))
        self.bias = nn.Parameter(torch.zeros(count, 1, outputs)) if bias else None

    def forward(self, values: Tensor) -> Tensor:
        out = self.gain * (values @ self.weight)
        return out if self.bias is None else out + self.bias


def to_coordinates(mean: Tensor, log_std: Tensor) -> Tensor:
    """Return asinh(mean / std) and ln rms of each column, (rows, 2 * features).

    As two opposed beams mix, mean and std change together, but only the first coordinate does. The
    errors of the two can therefore be drawn independently.
    """
    std = log_std.exp()
    return torch.cat([(mean / std).asinh(), mean.hypot(std).log()], dim=1)


def to_moments(place: Tensor) -> tuple[Tensor, Tensor]:
    """Invert `to_coordinates`."""
    angle, log_rms = place.chunk(2, dim=1)
    return log_rms.exp() * angle.tanh(), log_rms - angle.cosh().log()


def _joined(arrays: Mapping[str, Tensor], names: Iterable[str]) -> Tensor:
    try:
        return torch.cat([arrays[name] for name in names], dim=1)
    except KeyError as e:
        raise DataError(f"CalibratedInversion needs the array {e}, got {sorted(arrays)}.") from e

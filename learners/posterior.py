"""A posterior over particle clouds given their radiation, calibrated while it trains.

    spectra -> ensemble -> flow direction, mean and spread of each column -> shape -> cloud

A network that learns its uncertainty from its training errors is overconfident. Here each member of
the ensemble never trains on one fold of the boxes, and the widths of the posterior are fitted only
to the members' errors on those folds. The widths are ordinary weights, so every checkpoint and
export contains them.

Clouds are reflected so that they flow forwards, and the direction is a separate input. What is
learned from one direction then carries over to the other, of which there may be few boxes.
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
from learners.components.decoders import perceptron
from learners.mixture import CloudMixture, Code, standardise, to_coordinates, to_moments
from workflow.data.plugins import MAX_SIZE, at_most
from workflow.errors import ConfigError, DataError

CENTRAL, HALF_WIDTH = 0.8, 1.2816  # the calibrated interval, and its bound for N(0, 1)
FAST = 4.0  # factor on the few weights that must keep up with all the others
SCALE = 3.0  # typical size of the coordinates
DIRECTION_NOISE = 0.4  # share of the input noise; the direction shows in finer detail
CONFIDENCE = 8.0  # initial log-odds of a direction that is predicted as +1
MAX_INPUT = 5.0  # [std]; a frequency that is nearly constant in training can be far off later
MAX_CONTRAST = 0.75  # [std]; no single frequency decides the direction
LEVEL_GAIN = 3.0  # the mean of a band is less noisy than one frequency
CHANCE = 2.0  # log-odds between the directions that a few boxes reach by chance
RARE = 0.01  # a column that is nonzero in a smaller share of the samples is drawn as zero
MIN_ANGLE = 0.05  # a smaller mean / std is sampling noise


@dataclass(frozen=True, kw_only=True)
class CalibratedInversion:
    """Model plug-in that samples clouds from spectra, and predicts spectra from clouds.

    It needs the array of `transforms.folds:Fold` in training, and the cloud should be `uncentred`
    in the normaliser. The loss is the sum of:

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
        end_frequency: Index before which that band ends, to skip frequencies without signal.
        hidden: Width of the hidden layers.
        spectrum_noise: Noise added to the input spectra in training, in standard deviations.
        moment_noise: Noise added in training to the ln moments from which spectra are predicted.
    """

    gradients_only: ClassVar[bool] = True

    spectra: Mapping[str, int] = field(default_factory=lambda: {"spectrum": 64})
    autoencoder: CloudMixture = field(default_factory=CloudMixture)
    folds: int = 4
    fold: str = "fold"
    flow_column: int = 0
    first_frequency: int = 0
    end_frequency: int | None = None
    hidden: int = 32
    spectrum_noise: float = 0.75
    moment_noise: float = 0.5

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "folds", "hidden")
        if min(self.spectra.values(), default=0) < 1 or {self.fold, self.cloud} & {*self.spectra}:
            raise ConfigError(
                "CalibratedInversion.spectra must map the names of spectra to frequency counts, "
                f"such as {{spectrum: 64}}, got {dict(self.spectra)}."
            )
        for name, least in (
            ("folds", 2),
            ("hidden", 1),
            ("spectrum_noise", 0),
            ("moment_noise", 0),
        ):
            if not getattr(self, name) >= least:
                raise ConfigError(
                    f"CalibratedInversion.{name} must be >= {least}, got {getattr(self, name)}."
                )
        if not 0 <= self.first_frequency < min(self.spectra.values()):
            raise ConfigError(
                "CalibratedInversion.first_frequency must be an index into every spectrum, got "
                f"{self.first_frequency}."
            )
        end = self.end_frequency
        if end is not None and not self.first_frequency < end <= min(self.spectra.values()):
            raise ConfigError(
                "CalibratedInversion.end_frequency must be above first_frequency and at most the "
                f"length of every spectrum, got {end}."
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
        cloud, sign = self._forwards(arrays)
        of_cloud, code = network.cloud(cloud, generator)
        spectra, varies = _joined(arrays, self.spectra), _nonzero(cloud)
        place = to_coordinates(code.mean, code.log_std) * varies
        fold = _joined(arrays, [self.fold]).argmax(dim=1)
        sizes = _log_sizes(place)
        if generator is not None:
            sizes = sizes + self.moment_noise * normal_like(sizes, generator)
        shape = network.shape(_with_sign(place, sign))
        terms = {
            "cloud": of_cloud["total"],
            "shape": functional.smooth_l1_loss(shape, code.latent.detach()),
            "spectrum": functional.mse_loss(network.radiate(_with_sign(sizes, sign)), spectra),
            **network.ensemble.losses(self._inputs(arrays), place, varies, sign, fold, generator),
        }
        return {"total": torch.stack(list(terms.values())).sum(), **terms}

    @property
    def cloud(self) -> str:
        return self.autoencoder.array

    def encode(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
        """Encode the clouds; see `CloudMixture.encode`."""
        assert isinstance(network, PosteriorNetwork)
        cloud, sign = self._forwards(arrays)
        return self._reflect(self.autoencoder.encode(network.cloud, {self.cloud: cloud}), sign)

    def reconstruct(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
        """Encode and decode the clouds, returning (samples, points, features)."""
        assert isinstance(network, PosteriorNetwork)
        cloud, sign = self._forwards(arrays)
        decoded = self.autoencoder.reconstruct(network.cloud, {self.cloud: cloud})
        return self._reflect(decoded, sign[:, None])

    def predict(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Predict normalised spectra (samples, frequencies) from the clouds, by array name."""
        assert isinstance(network, PosteriorNetwork)
        cloud, sign = self._forwards(arrays)
        mean, std, _ = standardise(cloud)
        place = to_coordinates(mean, std.log()) * _nonzero(cloud)
        spectra = network.radiate(_with_sign(_log_sizes(place), sign))
        return dict(zip(self.spectra, spectra.split([*self.spectra.values()], dim=1), strict=True))

    def draw(
        self,
        network: nn.Module,
        arrays: Mapping[str, Tensor],
        *,
        clouds: int,
        generator: torch.Generator,
    ) -> Tensor:
        """Sample normalised clouds (samples, clouds, points, features) from the spectra."""
        assert isinstance(network, PosteriorNetwork)
        spectra = self._inputs(arrays).repeat_interleave(clouds, dim=0)
        place, sign = network.ensemble.sample(spectra, generator)
        varies = FAST * network.ensemble.zero < 0.5
        code = Code(*to_moments(place), network.shape(_with_sign(place * varies.repeat(2), sign)))
        drawn = self._reflect(network.cloud.decode(code) * varies, sign[:, None])
        return drawn.reshape(-1, clouds, *drawn.shape[1:])

    def _forwards(self, arrays: Mapping[str, Tensor]) -> tuple[Tensor, Tensor]:
        """Return the clouds reflected to flow forwards, and their directions (samples, 1), +-1."""
        cloud = _joined(arrays, [self.cloud])
        sign = torch.where(cloud[..., self.flow_column].mean(dim=1, keepdim=True) < 0, -1.0, 1.0)
        return self._reflect(cloud, sign[:, None]), sign

    def _reflect(self, values: Tensor, sign: Tensor) -> Tensor:
        flow = torch.arange(values.shape[-1], device=values.device) == self.flow_column
        return values * torch.where(flow, sign, 1.0)

    def _inputs(self, arrays: Mapping[str, Tensor]) -> Tensor:
        used = slice(self.first_frequency, self.end_frequency)
        bands = [_joined(arrays, [name])[:, used] for name in self.spectra]
        return torch.cat(bands, dim=1).clamp(-MAX_INPUT, MAX_INPUT)


class PosteriorNetwork(nn.Module):
    """The modules of a `CalibratedInversion`."""

    def __init__(self, model: CalibratedInversion) -> None:
        super().__init__()
        size, hidden = 2 * model.autoencoder.features + 1, model.hidden
        self.cloud = model.autoencoder.build()
        self.shape = perceptron([size, hidden, hidden, model.autoencoder.latent])
        self.radiate = perceptron([size, hidden, sum(model.spectra.values())])
        self.ensemble = Ensemble(model)


class Ensemble(nn.Module):
    """One regression from spectra to coordinates per fold, and their common calibration."""

    def __init__(self, model: CalibratedInversion) -> None:
        super().__init__()
        size = 2 * model.autoencoder.features
        self.bands = [
            (model.end_frequency or n) - model.first_frequency for n in model.spectra.values()
        ]
        self.folds, self.flow, self.noise = model.folds, model.flow_column, model.spectrum_noise
        self.first = StackedLinear(model.folds, sum(self.bands) + 1, model.hidden)
        self.last = StackedLinear(model.folds, model.hidden, size)
        # No intercept: the directions in a few folds are unbalanced by chance.
        self.direction = StackedLinear(
            model.folds, sum(self.bands) + len(self.bands), 1, bias=False
        )
        self.offset = nn.Parameter(torch.zeros(model.folds, 1, size))
        self.log_gain = nn.Parameter(torch.zeros(model.folds, 1, size))
        self.log_width = nn.Parameter(torch.zeros(2, size))
        self.coupling = nn.Parameter(torch.zeros(size // 2))
        self.log_confidence = nn.Parameter(torch.zeros(1))
        self.prior = nn.Parameter(torch.zeros(model.folds, 1, 1))  # of each member's directions
        self.zero = nn.Parameter(torch.zeros(size // 2))  # tends to 1 / FAST for a column of zeros

    def forward(self, spectra: Tensor, sign: Tensor) -> Tensor:
        """Predict coordinates (folds, samples, size), given flow directions (samples, 1), +-1."""
        inputs = torch.cat([spectra, sign.expand(*spectra.shape[:-1], 1)], dim=-1)
        out = self.last(functional.silu(self.first(inputs)))
        return torch.addcmul(self.offset, out, self.log_gain.exp())

    def losses(
        self,
        spectra: Tensor,
        place: Tensor,
        varies: Tensor,
        sign: Tensor,
        fold: Tensor,
        generator: torch.Generator | None,
    ) -> dict[str, Tensor]:
        """Return losses for spectra (samples, n), coordinates (samples, size), folds (samples,).

        Only the coordinates marked in `varies` are fitted.
        """
        held_out = (torch.arange(self.folds, device=fold.device)[:, None] == fold)[..., None]
        share, contrast = ~held_out / (self.folds - 1), self._contrast(spectra)
        with torch.no_grad():
            guess = (self(spectra, sign) * held_out).sum(dim=0)
            logit = (self.direction(contrast) * held_out).sum(dim=0)
        wrong = (self.direction(self._noisy(contrast, DIRECTION_NOISE, generator)) - sign).square()
        errors = (self(self._noisy(spectra, 1.0, generator), sign) - place).abs()
        # A member that has hardly seen a direction says nothing about the errors of the ensemble.
        familiar = (self._familiar(sign) & held_out).any(dim=0)
        brier = ((-sign * self._log_odds(logit)).sigmoid().square() * familiar).mean()
        prior = (functional.softplus(-sign * FAST * self.prior) * share).sum(dim=0).mean()
        columns = varies.chunk(2, dim=1)[0]
        zero = torch.where(columns, self.zero.relu(), RARE * (1 / FAST - self.zero).relu()).mean()
        widths = (self._width_losses(guess, place) * columns.repeat(1, 3)).mean()
        return {
            "moments": (errors * share * varies).sum(dim=0).mean() + zero,
            "direction": (wrong * share).sum(dim=0).mean(),
            "calibration": widths + brier + prior,
        }

    def sample(self, spectra: Tensor, generator: torch.Generator) -> tuple[Tensor, Tensor]:
        """Draw coordinates (samples, size) and directions (samples, 1) for spectra (samples, n)."""
        if not torch.compiler.is_exporting() and self.offset.any(dim=2).sum() == self.folds - 1:
            raise DataError(
                "CalibratedInversion cannot be calibrated, because all its training samples were "
                "in one fold. Set `by: iteration` on the Fold transform."
            )
        forward = self._log_odds(self.direction(self._contrast(spectra)).mean(dim=0)).sigmoid()
        sign = torch.where(torch.special.ndtr(normal_like(forward, generator)) < forward, 1.0, -1.0)
        # Each draw uses one member that knows its direction, so disagreement widens the posterior.
        lots = normal_like(sign.expand(-1, self.folds), generator).T[..., None]
        member = torch.where(self._familiar(sign), lots, lots - 100).argmax(dim=0)
        chosen = torch.arange(self.folds, device=sign.device)[:, None, None] == member
        guess: Tensor = (self(spectra, sign) * chosen).sum(dim=0)
        noise = torch.stack(normal_like(guess, generator).chunk(2, dim=1)).repeat(1, 1, 2)
        place = guess + (self._factor(guess) * noise).sum(dim=0)
        flow = torch.arange(place.shape[1], device=place.device) == self.flow
        return torch.where(flow, place.abs(), place), sign

    def _familiar(self, sign: Tensor) -> Tensor:
        """Return whether each member has trained on these directions, (folds, samples, 1)."""
        return sign * FAST * self.prior > -CHANCE

    def _noisy(self, inputs: Tensor, share: float, generator: torch.Generator | None) -> Tensor:
        """In training, give each member its own noise: (samples, n) -> (folds, samples, n)."""
        copies = inputs.expand(self.folds, -1, -1)
        if generator is None:
            return copies
        return copies + share * self.noise * normal_like(copies, generator)

    def _factor(self, guess: Tensor) -> Tensor:
        """Return how coordinates respond to two normal variables per column, (2, samples, size).

        The widths depend on how far the flow has mixed.
        """
        mixed = 1 / guess[:, self.flow, None].cosh()
        widths = (FAST * (self.log_width[0] + self.log_width[1] * (mixed - 0.5)) - 1).exp()
        turn = self.coupling * guess.chunk(2, dim=1)[0].tanh()
        shared = torch.cat([torch.ones_like(turn), turn.tanh()], dim=1)
        own = torch.cat([torch.zeros_like(turn), 1 / turn.cosh()], dim=1)
        return widths * torch.stack([shared, own])

    def _width_losses(self, guess: Tensor, place: Tensor) -> Tensor:
        """Return the quantile loss of the central intervals of each column's mean, std and rms."""
        slope = guess.chunk(2, dim=1)[0].tanh()
        angle, rms = torch.cat([(place - guess)[None], self._factor(guess)]).chunk(2, dim=2)
        # The changes of mean / rms, ln std and ln rms, to first order.
        changes = [(1 - slope.square()) * angle + slope * rms, rms - slope * angle, rms]
        error, shared, own = torch.cat(changes, dim=2).square() + 1e-12
        beyond = 0.5 * (error / (shared + own) / HALF_WIDTH**2).log()
        return torch.maximum(CENTRAL * beyond, (CENTRAL - 1) * beyond)

    def _log_odds(self, logit: Tensor) -> Tensor:
        """Favour a direction only as far as every member saw it more often than by chance."""
        seen = FAST * self.prior.detach()
        prior = FAST * ((seen.min() - CHANCE).relu() - (-seen.max() - CHANCE).relu())
        return CONFIDENCE * self.log_confidence.exp() * logit + prior

    def _contrast(self, spectra: Tensor) -> Tensor:
        """Return the shape and the relative brightness of each spectrum.

        The overall brightness says more about the box than about its direction.
        """
        bands = torch.split(spectra, self.bands, dim=1)
        shapes = [band - band.mean(dim=1, keepdim=True) for band in bands]
        levels = torch.stack([band.mean(dim=1) for band in bands], dim=1)
        relative = LEVEL_GAIN * (levels - levels.mean(dim=1, keepdim=True))
        return torch.cat([*shapes, relative], dim=1).clamp(-MAX_CONTRAST, MAX_CONTRAST)


class StackedLinear(nn.Module):
    """Independent linear layers: ([count,] samples, inputs) -> (count, samples, outputs)."""

    def __init__(self, count: int, inputs: int, outputs: int, *, bias: bool = True) -> None:
        super().__init__()
        self.gain = 2 / math.sqrt(inputs)  # one learning rate then suits spectra of any length
        self.weight = nn.Parameter(0.1 * torch.randn(count, inputs, outputs))
        self.bias = nn.Parameter(torch.zeros(count, 1, outputs)) if bias else None

    def forward(self, values: Tensor) -> Tensor:
        out = self.gain * (values @ self.weight)
        return out if self.bias is None else out + self.bias


def _nonzero(cloud: Tensor) -> Tensor:
    """Mark the coordinates of all columns but those of zeros, such as u_z of a planar flow."""
    return (cloud != 0).any(dim=1).repeat(1, 2)


def _log_sizes(place: Tensor) -> Tensor:
    """Return coordinates without the signs of the means, to which intensities are insensitive."""
    angle, log_rms = place.chunk(2, dim=1)
    return torch.cat([(angle.abs() + MIN_ANGLE).log(), log_rms], dim=1)


def _with_sign(values: Tensor, sign: Tensor) -> Tensor:
    return torch.cat([values, sign], dim=1) / SCALE


def _joined(arrays: Mapping[str, Tensor], names: Iterable[str]) -> Tensor:
    try:
        return torch.cat([arrays[name] for name in names], dim=1)
    except KeyError as e:
        raise DataError(f"CalibratedInversion needs the array {e}, got {sorted(arrays)}.") from e

"""What is judged: guesses of a box's electrons from its spectra, and of its spectra from them.

A guesser is asked box by box and answers in the units of the samples. Baselines: baselines.py.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import numpy as np
import torch

from learners.networks import build_network, on_available_device
from learners.snapshots import with_weights
from workflow.errors import ConfigError, DataError
from workflow.protocols import Normaliser
from workflow.types import Array, Sample

DECODED = "its autoencoder"  # the model is shown the cloud itself


@dataclass(frozen=True, kw_only=True)
class Prediction:
    """About one box."""

    clouds: Array | None = None  # (draws, points, features)
    spectra: Mapping[str, Array] = field(default_factory=dict)  # name -> (frequencies,)


class Predictor(Protocol):
    """Answers about boxes."""

    name: str

    def guess(self, sample: Sample, region: str) -> Prediction: ...


@dataclass(frozen=True, kw_only=True)
class Scaler:
    """To the normalised numbers that a model knows, and back."""

    normaliser: Normaliser | None
    moments: Mapping[str, Array]

    def there(self, name: str, stacked: Array) -> Array:
        if self.normaliser is None:
            return stacked
        return self.normaliser.normalise(name, stacked, self.moments)

    def back(self, name: str, stacked: Array) -> Array:
        if self.normaliser is None:
            return stacked
        return self.normaliser.denormalise(name, stacked, self.moments)


class ModelPredictor:
    """A model with its weights: what it can do of `encode`, `reconstruct`, `predict`, `draw`."""

    def __init__(
        self,
        model: Any,
        state: Mapping[str, Array],
        scale: Scaler,
        *,
        draws: int,
        seed: int,
        name: str = "model",
    ) -> None:
        self.name, self.model, self.scale = name, (model := on_available_device(model)), scale
        self.cloud: str = getattr(model, "cloud", "particles")
        needs = model.needs()
        if self.cloud not in needs or not {"draw", "predict", "reconstruct"} & set(dir(model)):
            raise ConfigError(
                f"model: wanted one that learns from clouds and has draw, predict or reconstruct, "
                f"got {type(model).__name__}. See EvaluableModel in learners/protocols.py."
            )
        self._told = tuple(name for name in needs if name != self.cloud)
        self.spectra = tuple(getattr(model, "spectra", self._told))  # that it predicts
        self._network = with_weights(build_network(model, seed), state).eval()
        self._device = next(self._network.parameters()).device
        self._draws, self._generator = draws, torch.Generator().manual_seed(seed)

    def guess(self, sample: Sample, region: str) -> Prediction:
        """Draws of the cloud from the spectra alone; the spectra from the cloud alone."""
        arrays = self._tensors(sample)
        clouds, spectra = None, {}
        with torch.no_grad():
            if hasattr(self.model, "draw"):
                drawn = self.model.draw(
                    self._network, arrays, clouds=self._draws, generator=self._generator
                )
                clouds = self._cloud(drawn[0])
            if hasattr(self.model, "predict"):
                predicted = self.model.predict(self._network, arrays)
                spectra = {n: self.scale.back(n, s.cpu().numpy())[0] for n, s in predicted.items()}
        return Prediction(clouds=clouds, spectra=spectra)

    def decoded(self, sample: Sample) -> Array:
        """The cloud after it went through the latent, (1, points, features)."""
        with torch.no_grad():
            return self._cloud(self.model.reconstruct(self._network, self._tensors(sample)))

    def latent(self, sample: Sample) -> Array:
        """(latent,)"""
        with torch.no_grad():
            found: Array = self.model.encode(self._network, self._tensors(sample))[0].cpu().numpy()
        return found

    def _cloud(self, clouds: torch.Tensor) -> Array:
        return self.scale.back(self.cloud, clouds.cpu().numpy())

    def _tensors(self, sample: Sample) -> dict[str, torch.Tensor]:
        lacking = {self.cloud, *self._told} - set(sample.arrays)
        if lacking:
            raise DataError(f"{sample.key}: wanted {sorted(lacking)}, got {sorted(sample.arrays)}.")
        names = (self.cloud, *self._told)
        scaled = {name: self.scale.there(name, sample.arrays[name][None]) for name in names}
        return {name: torch.tensor(array, device=self._device) for name, array in scaled.items()}


class AutoencoderPredictor:
    """A trained model's autoencoder: what of the error the latent and the decoder make alone."""

    name = DECODED

    def __init__(self, trained: ModelPredictor) -> None:
        self._trained = trained

    def guess(self, sample: Sample, region: str) -> Prediction:
        return Prediction(clouds=self._trained.decoded(sample))


class ResamplingPredictor:
    """Other electrons of the same box: the error that is left when nothing is wrong."""

    name = "the box itself, drawn again"

    def __init__(self, samples: Sequence[Sample], cloud: str) -> None:
        self._clouds = {sample.key: sample.arrays[cloud] for sample in samples}

    def guess(self, sample: Sample, region: str) -> Prediction:
        cloud = self._clouds.get(sample.key)
        return Prediction(clouds=None if cloud is None else np.asarray(cloud)[None])

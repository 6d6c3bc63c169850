"""Predictors of a box's electrons from its spectra, and of its spectra from its electrons.

Predictions are made per box, in the units of the samples. See also baselines.py.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

import numpy as np
import torch

from learners.data.inputs import without_cloud
from learners.networks import for_inference, load_network, on_available_device
from workflow.data.abilities.model_abilities import (
    Draws,
    ModelAttributes,
    Predicts,
    Reconstructs,
    predicts_cloud,
    supports,
)
from workflow.data.protocols import Normaliser
from workflow.data.types import Array, Sample
from workflow.errors import ConfigError, DataError

DECODED = "its autoencoder"  # this predictor receives the true cloud as input


@dataclass(frozen=True, kw_only=True)
class Prediction:
    """The predicted clouds and spectra of one box; either may be absent."""

    clouds: Array | None = None  # (draws, points, features)
    spectra: Mapping[str, Array] = field(default_factory=dict)  # name -> (frequencies,)
    exhaustive: bool = False  # the clouds are the whole forecast, and no sample of it


class Predictor(Protocol):
    """A model or baseline whose `guess` predicts one box; `name` labels it in the tables."""

    name: str

    def guess(self, sample: Sample, region: str) -> Prediction: ...


@dataclass(frozen=True, kw_only=True)
class Scaler:
    """Normalise arrays for the model (`there`) and denormalise its outputs (`back`)."""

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
    """Predict with a trained model, using the `EvaluableModel` methods it implements."""

    def __init__(
        self,
        model: Any,
        state: Mapping[str, Array] | torch.nn.Module,
        scale: Scaler,
        *,
        draws: int,
        seed: int,
        name: str = "model",
    ) -> None:
        self.name = name
        self.model = model = on_available_device(model)
        self.scale = scale
        attributes = ModelAttributes(model)
        self.cloud = attributes.cloud
        needs = model.needs()
        evaluable = (
            supports(model, Draws) or supports(model, Predicts) or supports(model, Reconstructs)
        )
        if self.cloud not in needs or not evaluable:
            raise ConfigError(
                f"Model {type(model).__name__} cannot be evaluated: it must be trained on point "
                "clouds and implement draw, predict or reconstruct. See EvaluableModel in "
                "learners/protocols.py."
            )
        self.infers_clouds = supports(model, Draws) or predicts_cloud(model)
        self._others = tuple(name for name in needs if name != self.cloud)
        self.spectra = self._others if attributes.spectra is None else attributes.spectra
        if not isinstance(state, torch.nn.Module):
            _, state = load_network(model, seed, state)
        self._network = for_inference(state)
        self._device = next(self._network.parameters()).device
        self._draws = draws
        self._generator = torch.Generator().manual_seed(seed)

    def guess(self, sample: Sample, region: str) -> Prediction:
        """Infer clouds from the other arrays alone, and predict spectra from the cloud alone."""
        arrays = self._tensors(sample)
        clouds, spectra = None, {}
        blind = without_cloud(arrays, self.cloud)
        with torch.no_grad():
            if supports(self.model, Draws):
                drawn = self.model.draw(
                    self._network, blind, clouds=self._draws, generator=self._generator
                )
                clouds = self._cloud(drawn[0])
            elif predicts_cloud(self.model):
                clouds = self._cloud(self.model.predict(self._network, blind)[self.cloud])
            if supports(self.model, Predicts) and not predicts_cloud(self.model):
                predicted = self.model.predict(self._network, arrays)
                spectra = {n: self.scale.back(n, s.cpu().numpy())[0] for n, s in predicted.items()}
        return Prediction(clouds=clouds, spectra=spectra)

    def decoded(self, sample: Sample) -> Array:
        """Return the autoencoder's reconstruction of the cloud, (1, points, features)."""
        with torch.no_grad():
            return self._cloud(self.model.reconstruct(self._network, self._tensors(sample)))

    def latent(self, sample: Sample) -> Array:
        """Return the cloud's latent vector, (latent,)."""
        with torch.no_grad():
            found: Array = self.model.encode(self._network, self._tensors(sample))[0].cpu().numpy()
        return found

    def _cloud(self, clouds: torch.Tensor) -> Array:
        return self.scale.back(self.cloud, clouds.cpu().numpy())

    def _tensors(self, sample: Sample) -> dict[str, torch.Tensor]:
        lacking = {self.cloud, *self._others} - set(sample.arrays)
        if lacking:
            raise DataError(
                f"Sample {sample.key} is missing the arrays {sorted(lacking)}; it has "
                f"{sorted(sample.arrays)}."
            )
        names = (self.cloud, *self._others)
        scaled = {name: self.scale.there(name, sample.arrays[name][None]) for name in names}
        return {name: torch.tensor(array, device=self._device) for name, array in scaled.items()}


class AutoencoderPredictor:
    """Reconstruct a box, from its other electrons in `again` if it is there."""

    name = DECODED

    def __init__(self, trained: ModelPredictor, again: Sequence[Sample] = ()) -> None:
        self._trained, self._again = trained, {sample.key: sample for sample in again}

    def guess(self, sample: Sample, region: str) -> Prediction:
        return Prediction(clouds=self._trained.decoded(self._again.get(sample.key, sample)))


class ResamplingPredictor:
    """Return other electrons of the same box, to measure the sampling noise floor."""

    name = "the box itself, drawn again"

    def __init__(self, samples: Sequence[Sample], cloud: str) -> None:
        self._clouds = {sample.key: sample.arrays[cloud] for sample in samples}

    def guess(self, sample: Sample, region: str) -> Prediction:
        cloud = self._clouds.get(sample.key)
        return Prediction(clouds=None if cloud is None else np.asarray(cloud)[None])

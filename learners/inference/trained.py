"""The parts of a trained model, as the modules below `learners.surrogate` see them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from workflow.abilities import ragged
from workflow.abilities.model_abilities import ChoosesPrecision
from workflow.abilities.transform_abilities import supports
from workflow.contract import DataContract
from workflow.types import Array


@dataclass(frozen=True, kw_only=True, repr=False)
class TrainedModel:
    """A network with its normalisation and its description; see `Surrogate` for the attributes."""

    model: Any
    network: nn.Module
    about: Mapping[str, Any]
    examples: Mapping[str, Array]
    normaliser: Any
    moments: Mapping[str, Array]

    @cached_property
    def contract(self) -> DataContract:
        """What is known of the data that the model was trained on."""
        return DataContract.from_stored(self.about)

    @property
    def masks(self) -> bool:
        """Whether the model was trained with invalid cells. Otherwise NaN is not replaced."""
        in_samples = (flag for name, flag in self.moments.items() if name.endswith("/masked"))
        return self.contract.masked or any(in_samples)

    @property
    def device(self) -> torch.device:
        return next(self.network.parameters()).device

    def dtype(self, name: str) -> Any:
        """Return the type that an array needs in the units of the samples: float32 or float64."""
        return physical_dtype(self.normaliser, self.moments, name)

    def normalised(self, name: str, array: Array) -> Array:
        """Return values of array `name` in the network's units; the name "" has no units."""
        if self.normaliser is None or not name:
            return array
        normal: Array = self.normaliser.normalise(name, array, self.moments)
        return normal

    def array(self, name: str, tensor: Tensor) -> Array:
        """Convert a network output for array `name` back to the units of the samples."""
        array: Array = tensor.detach().cpu().numpy()
        if self.normaliser is None:
            return array
        if ragged.collates(self.model):
            if f"{name}/mean" not in self.moments:  # such as logits for integer labels
                return array
            return ragged.scale("denormalise", self.normaliser, name, array, self.moments)
        back: Array = self.normaliser.denormalise(name, array, self.moments)
        return back


def physical_dtype(normaliser: Any, moments: Mapping[str, Array], name: str) -> Any:
    """See `TrainedModel.dtype`."""
    if supports(normaliser, ChoosesPrecision):
        return normaliser.dtype(name, moments)
    return np.float32

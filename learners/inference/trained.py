"""The parts of a trained model, as the modules below `learners.inference.surrogate` see them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor, nn

from workflow.data.abilities.model_abilities import ChoosesPrecision
from workflow.data.abilities.transform_abilities import supports
from workflow.data.contract import DataContract
from workflow.data.types import Array


class TrainedModel(Protocol):
    """A network with its normalisation and its description; see `Surrogate` for the attributes."""

    @property
    def model(self) -> Any: ...

    @property
    def network(self) -> nn.Module: ...

    @property
    def about(self) -> Mapping[str, Any]: ...

    @property
    def examples(self) -> Mapping[str, Array]: ...

    @property
    def normaliser(self) -> Any: ...

    @property
    def moments(self) -> Mapping[str, Array]: ...

    @property
    def contract(self) -> DataContract: ...

    @property
    def masks(self) -> bool: ...

    @property
    def device(self) -> torch.device: ...

    def dtype(self, name: str) -> Any: ...

    def normalised(self, name: str, array: Array) -> Array: ...

    def array(self, name: str, tensor: Tensor) -> Array: ...


def physical_dtype(normaliser: Any, moments: Mapping[str, Array], name: str) -> Any:
    """See `Surrogate.dtype`."""
    if supports(normaliser, ChoosesPrecision):
        return normaliser.dtype(name, moments)
    return np.float32

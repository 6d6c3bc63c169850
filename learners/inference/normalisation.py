"""Apply a run's normaliser to tensors: by calling it, or as torch operations."""

from __future__ import annotations

from typing import Protocol

import numpy as np
import torch
from torch import Tensor, nn

from learners.inference.trained import TrainedModel
from workflow.data.abilities.transform_abilities import power_law_of
from workflow.data.scaling import PowerLaw
from workflow.data.types import Array
from workflow.errors import ConfigError, DataError

CLIP_ROWS = 16  # RunningNormaliser clips outliers only in samples of at least this many rows
PROBE = 2.0**20  # a normalised value so large that the mean does not round away the slope


class Scaler(Protocol):
    """Converts an array (samples, ...) to the network's units and device, and back."""

    def normalise(self, name: str, x: Tensor) -> Tensor: ...

    def denormalise(self, name: str, y: Tensor) -> Tensor: ...


class ArrayScaler:
    """Calls the normaliser, which may be any function of arrays. Physical values are on the CPU."""

    def __init__(self, trained: TrainedModel) -> None:
        self._trained = trained

    def normalise(self, name: str, x: Tensor) -> Tensor:
        trained = self._trained
        given = x.double() if x.dtype == torch.bfloat16 else x
        exact = f"{name}/float64" in trained.moments and x.dtype != torch.float32
        physical = given.numpy().astype(np.float64 if exact else np.float32, copy=False)
        normal = np.require(trained.normalised(name, physical), np.float32, ["C", "W"])
        is_callers = np.may_share_memory(normal, physical)  # and a model may work in place
        return torch.from_numpy(normal).to(trained.device, non_blocking=True, copy=is_callers)

    def denormalise(self, name: str, y: Tensor) -> Tensor:
        return torch.from_numpy(np.require(self._trained.array(name, y), requirements=["C", "W"]))


class TensorScaler(nn.Module):
    """Has a `Scaling` for each array, which is made when the shape of that is first seen."""

    def __init__(self, trained: TrainedModel) -> None:
        super().__init__()
        self._trained = trained
        self._scalings = nn.ModuleList()
        self._places: dict[tuple[str, int], int] = {}  # their indices, by array and number of axes

    def check(self, name: str, x: Tensor) -> None:
        """Raise DataError if the normaliser would refuse this number of channels."""
        if self._trained.normaliser is not None:
            self._scaling(name, x).check(x)

    def normalise(self, name: str, x: Tensor) -> Tensor:
        if self._trained.normaliser is None:
            return x.float()
        return self._scaling(name, x).normalise(x)

    def denormalise(self, name: str, y: Tensor) -> Tensor:
        if self._trained.normaliser is None:
            return y
        return self._scaling(name, y, is_normalised=True).denormalise(y)

    def _scaling(self, name: str, tensor: Tensor, *, is_normalised: bool = False) -> Scaling:
        key = name, tensor.ndim
        if key not in self._places:
            if is_normalised:
                example = self._trained.array(name, tensor)
            else:
                example = tensor.detach().cpu().numpy()
            self._scalings.append(Scaling(self._trained, name, example).to(tensor.device))
            self._places[key] = len(self._scalings) - 1
        scaling = self._scalings[self._places[key]]
        assert isinstance(scaling, Scaling)
        return scaling


class Scaling(nn.Module):
    """The map (x - mean) / std of one array, in float64 like `RunningNormaliser`.

    Any power law of the normaliser comes before it.

    The mean and std of a normaliser that has no `scale` method are found by probing it.

    Args:
        surrogate: A model with a normaliser.
        name: Name of the array.
        example: Values (samples, ...) of the array, in the units of the samples.

    Raises:
        ConfigError: The normaliser is not such a map.
    """

    _mean: Tensor
    _std: Tensor
    _law: Tensor | None

    def __init__(self, surrogate: TrainedModel, name: str, example: Array) -> None:
        super().__init__()
        self._name = name
        normaliser, moments = surrogate.normaliser, surrogate.moments
        self._limit = getattr(normaliser, "outlier", None)
        self._dtype = torch.float64 if surrogate.dtype(name) == np.float64 else torch.float32
        if callable(getattr(normaliser, "scale", None)):
            mean, std = normaliser.scale(name, example, moments)
            if mean.ndim > 1:  # arrays that are normalised by channel are never clipped
                self._limit = None
        else:
            with np.errstate(all="ignore"):
                probes = (np.full_like(example[:1], value) for value in (0, PROBE))
                mean, far = (normaliser.denormalise(name, probe, moments) for probe in probes)
                std = (far.astype(np.float64) - mean) / PROBE
                distant = (mean + 1e4 * (example - mean)).astype(np.float32)  # reveals clipping
            example = np.concatenate([example, distant])
        self._shape = np.shape(mean) if callable(getattr(normaliser, "scale", None)) else ()
        self.register_buffer("_mean", torch.tensor(_squeezed(mean)).double())
        self.register_buffer("_std", torch.tensor(_squeezed(std)).double())
        law = power_law_of(normaliser, name, example, moments)
        self.register_buffer("_law", torch.tensor(np.array(law)) if law else None)
        expected = normaliser.normalise(name, example.copy(), moments)
        if not np.allclose(
            self.normalise(torch.tensor(example)).numpy(), expected, 1e-3, 1e-3, equal_nan=True
        ):
            raise ConfigError(
                f"Cannot export the normaliser {type(normaliser).__name__} to ONNX or torch: it "
                f"does not compute (x - mean) / std for '{name}'. Move its nonlinear part into a "
                "transform or the network, or use --format safetensors and `predict`."
            )

    def check(self, x: Tensor) -> None:
        """Raise DataError if values would only fit the statistics by being broadcast."""
        sizes = zip(x.shape[::-1], self._shape[::-1], strict=False)
        if any(known > 1 and size != known for size, known in sizes):
            raise DataError(
                f"Cannot normalise '{self._name}' of shape {tuple(x.shape)} with statistics of "
                f"shape {self._shape}."
            )

    def normalise(self, x: Tensor) -> Tensor:
        x = x.double() if self._law is None else self._power_law(self._law).compress(x.double())
        x = ((x - self._mean) / self._std).float()
        if self._limit is None or x.ndim != 3:
            return x
        rows = torch.ones_like(x[:1, :, :1]).sum()  # as a tensor, since the number can vary
        beyond = (x.abs() > self._limit).float().sum(dim=1, keepdim=True)
        rare = (100 * beyond <= rows.clamp(min=100)) & (rows >= CLIP_ROWS)
        return torch.where(rare, x.clamp(-self._limit, self._limit), x)

    def denormalise(self, x: Tensor) -> Tensor:
        x = x.double() * self._std + self._mean
        return (x if self._law is None else self._power_law(self._law).expand(x)).to(self._dtype)

    @staticmethod
    def _power_law(law: Tensor) -> PowerLaw:
        return PowerLaw(law[0], law[1])


def _squeezed(array: Array) -> Array:
    """Shorten the axes along which an array is constant to length 1."""
    for axis in range(array.ndim):
        if (array == (first := array.take([0], axis))).all():
            array = first
    return array

"""A trained model as one function from physical inputs to physical outputs.

    parameters -> checks -> fill values -> boundaries -> normalise -> mask -> the model
               -> denormalise -> constraints -> mask -> boundaries

Arrays, tensors, files, rollouts, `evaluate`, `infer` and the exports all call it. From the fill
values on, its operations can be traced and differentiated if those of its `Scaler` can.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from typing import Any

import numpy as np
from torch import Tensor

from learners.data.inputs import VALID, Shape, collated, field_names
from learners.inference.boundaries import Boundaries
from learners.inference.constrained import constrained, keeps_in_units
from learners.inference.fill_values import as_tensor, tensor_without_fills
from learners.inference.input_checks import InputCheck
from learners.inference.methods import NOISE, Output, call_methods
from learners.inference.normalisation import ArrayScaler, Scaler
from learners.inference.parameters import Named, ParameterInputs
from learners.inference.rollout import input_frames
from learners.inference.trained import TrainedModel
from learners.networks import infer
from workflow.data.abilities import ragged
from workflow.data.abilities.context_arrays import without_context
from workflow.data.types import Array
from workflow.data.windows.rollout import latest_frame
from workflow.data.windows.steps import INPUT, TARGET
from workflow.errors import DataError

Tensors = Mapping[str, Tensor]
Results = dict[Output, Tensor]


class UnitlessOutput(DataError):
    """An output does not have its array's shape, as when it holds a mean and a variance."""


class PhysicalFunction:
    """Computes with arrays or tensors (samples, ...) by name.

    Attributes:
        parameters: Puts parameters that are given by name into their channels.
        check: Compares inputs with what the model was trained on.
    """

    def __init__(self, trained: TrainedModel) -> None:
        self._trained = trained
        self._boundaries = Boundaries(trained.about, trained.contract)
        self._masks = trained.masks
        self._fills = trained.contract.fill_values
        frames, channels = input_frames(trained.about), len(trained.contract.channels([TARGET]))
        self._state_channels = {INPUT: frames * channels, TARGET: channels} if frames else {}
        self.parameters = ParameterInputs(trained.about)
        self.check = InputCheck(trained, self.needs, self.parameters, self._boundaries)

    @cached_property
    def needs(self) -> Mapping[str, Shape]:
        """The arrays that the model accepts, with the shape of a sample."""
        return dict(self._trained.model.needs())

    @cached_property
    def model(self) -> Any:
        """The model that `scaled` is to call. It leaves to that what is to be kept exactly."""
        model = self._trained.model
        return model.unconstrained() if keeps_in_units(model) else model

    @property
    def collates(self) -> bool:
        """Whether the model takes a list of samples in place of arrays."""
        return ragged.collates(self._trained.model)

    # ------------------------------------------------------------ the caller's inputs

    def admit(self, arrays: Any, parameters: Named = None, time_s: Any = None) -> Any:
        """Return a caller's inputs as tensors with the parameters, checked against the contract."""
        arrays = self.parameters.added_to(arrays, parameters, time_s)
        if self.collates:
            return arrays
        tensors = self._as_tensors(arrays)
        self.check.compare(tensors)
        return tensors

    def of_sample(self, arrays: Mapping[str, Array]) -> dict[str, Array]:
        """Return what the run's transforms have made, as its simulation would have passed it."""
        if INPUT not in arrays or not self._boundaries.hides_values:
            return dict(arrays)
        return {**arrays, INPUT: self._boundaries.revealed(as_tensor(arrays[INPUT])).numpy()}

    def _as_tensors(self, arrays: Any) -> dict[str, Tensor]:
        self.check.require_names(arrays)
        tensors = {name: as_tensor(values) for name, values in without_context(arrays).items()}
        self.check.require_shapes(tensors)
        return tensors

    # ------------------------------------------------------------ the function

    def __call__(self, inputs: Tensors, compute: Callable[[Tensors], Results]) -> Results:
        """Return physical results. `compute` is `scaled`, or an exported graph of it."""
        inputs = self._without_fills(inputs)
        hidden = self._hidden(inputs)
        results = compute(hidden)
        for key in results:
            if key[1] == TARGET and INPUT in inputs:
                masked = self.masked(results[key], hidden[INPUT])
                results[key] = self._boundaries.restored(masked, inputs[INPUT])
        return results

    def scaled(
        self, scaler: Scaler, model: Callable[[Tensors], Results], inputs: Tensors
    ) -> Results:
        """Normalise the inputs, call the model, and restore the units of its results."""
        outputs = model(self._normalised(scaler, inputs))
        try:
            results = {
                key: scaler.denormalise(key[1], y) if key[1] else y for key, y in outputs.items()
            }
        except DataError as e:
            raise UnitlessOutput(*e.args) from e
        whole, key = self._trained.model, ("predict", TARGET)
        if self.model is not whole and key in results:
            results[key] = constrained(
                whole,
                results[key],
                inputs[INPUT],
                masks=self._masks,
                with_numpy=isinstance(scaler, ArrayScaler),
            )
        return results

    def masked(self, output: Tensor, inputs: Tensor) -> Tensor:
        """Return a predicted field with NaN where the latest frame of its input is invalid."""
        history = input_frames(self._trained.about)
        if not (self._masks and history):
            return output
        latest = latest_frame(inputs, history, channels=output.shape[1])
        if latest.shape != output.shape:
            return output
        return output.masked_fill(latest.isnan(), math.nan)

    def without_fills(self, name: str, x: Tensor) -> Tensor:
        """Return one of the model's arrays with NaN for its fill values."""
        about = self._trained.about
        fields = self._state_channels.get(name, 0)
        if name == INPUT and about.get("part"):
            fields = x.shape[1] - self.parameters.appended_to(name)
        return tensor_without_fills(x, self._fills, about, fields=fields)

    def _without_fills(self, inputs: Tensors) -> Tensors:
        return {name: self.without_fills(name, x) for name, x in inputs.items()}

    def _hidden(self, inputs: Tensors) -> Tensors:
        return {
            name: self._boundaries.hidden(x) if name == INPUT else x for name, x in inputs.items()
        }

    def _normalised(self, scaler: Scaler, inputs: Tensors) -> dict[str, Tensor]:
        fields = field_names(self._trained.model) if self._masks else ()
        tensors = {}
        for name, x in inputs.items():
            is_noise = name == NOISE and name not in self.needs
            tensors[name] = x.float() if is_noise else scaler.normalise(name, x)
            if name in fields:
                invalid = tensors[name].isnan()
                tensors[name] = tensors[name].masked_fill(invalid, 0)
                tensors[name + VALID] = ~invalid
        return tensors

    # ------------------------------------------------------------ with NumPy

    def on_arrays(
        self, arrays: Any, methods: Sequence[str], noise: Array | None = None
    ) -> dict[Output, Array]:
        """Return the results of some methods, without gradients. `noise` is for `draw`."""
        trained = self._trained
        if self.collates:
            (method,) = methods
            outputs = self.apply(self.method(method), self.network_inputs(arrays))
            return {(method, name): trained.array(name, y) for name, y in outputs.items()}
        inputs = self._on_host(arrays) | ({} if noise is None else {NOISE: as_tensor(noise)})
        results = self(inputs, self._computing(methods))
        return {key: y.detach().cpu().numpy() for key, y in results.items()}

    def _computing(self, methods: Sequence[str]) -> Callable[[Tensors], Results]:
        for name in methods:
            self.method(name)
        call = partial(call_methods, self.model, methods=methods)
        return partial(self.scaled, ArrayScaler(self._trained), partial(self.apply, call))

    def _on_host(self, arrays: Any) -> dict[str, Tensor]:
        return {name: x.detach().cpu() for name, x in self._as_tensors(arrays).items()}

    def network_inputs(self, arrays: Any) -> dict[str, Tensor]:
        """Return what the model gets for some arrays. As in training, no mask is all true."""
        if self.collates:
            return self._collated(arrays)
        inputs = self._hidden(self._without_fills(self._on_host(arrays)))
        tensors = self._normalised(ArrayScaler(self._trained), inputs)
        return {name: x for name, x in tensors.items() if name in inputs or not x.all()}

    def method(self, name: str) -> Any:
        """Return a method of the model; raise DataError if it has none of that name."""
        model = self._trained.model
        if not hasattr(model, name):
            raise DataError(
                f"surrogate: {type(model).__name__} has no '{name}'. Use `network` with "
                "`tensors` and `array`, or train a learners.inversion:SpectrumInversion."
            )
        return getattr(model, name)

    def apply(self, method: Callable[..., Any], tensors: Any) -> Any:
        """Call `method(network, tensors)` for inference; raise DataError if it lacks an array."""
        try:
            return infer(partial(method, self._trained.network, tensors))
        except KeyError as e:
            if self.collates or not e.args or e.args[0] not in self.needs.keys() - tensors.keys():
                raise
            raise self._missing(e.args[0], tensors) from None

    def _missing(self, name: str, given: Tensors) -> DataError:
        return DataError(
            f"surrogate: the array '{name}' is missing; got {sorted(self.needs & given.keys())}. "
            f"`examples` has samples of it.{self.parameters.advice()}"
        )

    def _collated(self, samples: Any) -> dict[str, Tensor]:
        if isinstance(samples, Mapping) or not all(isinstance(s, Mapping) for s in samples):
            raise DataError("The model has 'collate', so it takes a list of dicts of arrays.")
        trained = self._trained

        def ready(name: str, values: Any) -> Array:
            array = np.asarray(values)
            if array.dtype.kind in "biu":
                return array.astype(array.dtype.newbyteorder("="), copy=False)
            array = array.astype(np.float64 if f"{name}/float64" in trained.moments else np.float32)
            scaled = ragged.scale("normalise", trained.normaliser, name, array, trained.moments)
            return scaled.astype(np.float32, copy=False)

        prepared = [{name: ready(name, a) for name, a in sample.items()} for sample in samples]
        batch: dict[str, Tensor] = collated(
            trained.model, prepared, where="surrogate", device=trained.device
        )
        return batch

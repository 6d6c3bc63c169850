"""A trained model with the methods that users call, in the units of its samples."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from learners.components.field_memory import RecurrentMemory, channel_count
from learners.context import context_tensors
from learners.inference.fill_values import as_tensor
from learners.inference.foreign_arrays import for_any_library
from learners.inference.function import PhysicalFunction
from learners.inference.named_call import NamedCall
from learners.inference.parameters import Named, as_dict, device_of
from learners.inference.part import Part, halo_of
from learners.inference.physical import as_module
from learners.inference.printing import describe_model
from learners.inference.rollout import input_frames, roll_out
from learners.inference.tilewise import predict_on_disk
from learners.inference.trained import physical_dtype
from learners.inference.trust import trusting
from learners.networks import (
    loss_terms,
    seeded_rng,
)
from learners.supervised import Supervised
from workflow.data import plugins
from workflow.data.abilities import ragged
from workflow.data.abilities.context_arrays import statistics
from workflow.data.abilities.model_abilities import (
    ChangesHistory,
    ModelAttributes,
    wants_context,
)
from workflow.data.abilities.transform_abilities import compresses, supports
from workflow.data.contract import DataContract
from workflow.data.types import Array
from workflow.data.windows.rollout import library_of
from workflow.data.windows.steps import EDGES, INPUT, POSITIONS, TARGET
from workflow.errors import DataError
from workflow.scoring.model_verdict import Verdict


class Follower(Protocol):
    """Loads the later checkpoints of a run folder."""

    def latest(self) -> Surrogate: ...


@dataclass(frozen=True, kw_only=True, repr=False)
class Surrogate:
    """A trained model whose input and output arrays are in the units of the run's samples.

    Attributes:
        model: The model plug-in.
        network: Its torch module, for direct use with `tensors` and `array`.
        about: The file header; `about["arrays"]` gives shapes and units.
        examples: Validation samples as arrays of shape (samples, ...); may be empty.
        normaliser: The run's normaliser, or None.
        moments: The normaliser's statistics.
        follower: Loads the later checkpoints, if the model came from a run folder.
        trust: The packages whose transforms may read a file for it.
    """

    model: Any
    network: nn.Module
    about: Mapping[str, Any]
    examples: Mapping[str, Array]
    normaliser: Any
    moments: Mapping[str, Array]
    follower: Follower | None = field(default=None, compare=False)
    trust: tuple[str, ...] = field(default=(), compare=False)

    def __repr__(self) -> str:
        return describe_model(self, self.parameter_ranges)

    @cached_property
    def contract(self) -> DataContract:
        """What is known of the data that the model was trained on."""
        return DataContract.from_stored(self.about)

    @cached_property
    def verdict(self) -> Verdict:
        """What its run has found. Print it, or ask whether it `fails`."""
        return Verdict.of_header(self.about)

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

    @cached_property
    def function(self) -> PhysicalFunction:
        """What all the methods below call."""
        return PhysicalFunction(self)

    @for_any_library
    def __call__(self, *inputs: Any, parameters: Named = None, time_s: Any = None) -> Any:
        """Predict from the model's inputs (samples, ...), in the order of its `inputs`.

        NumPy arrays give an array, and tensors give a differentiable tensor; see `module`. Arrays
        of CuPy or JAX give their own kind. Several results are a tuple. One dict of arrays gives a
        dict. So does the simulation's own dict of fields, in its units and forms. For the keywords,
        see `predict`.
        """
        if len(inputs) == 1 and self._names_fields(inputs[0]):
            fields, named = inputs[0], self._named_call
            array, leading = named.join(fields)
            given = named.parameters(fields) | as_dict(parameters)
            output = self(array, parameters=given or None, time_s=time_s)
            return named.split(output, leading, fields)
        if len(inputs) == 1 and isinstance(inputs[0], Mapping | str | os.PathLike):
            return self.predict(inputs[0], parameters=parameters, time_s=time_s)
        if device_of(*inputs, *as_dict(parameters).values(), time_s):
            return self._module(*inputs, parameters=parameters, time_s=time_s)
        arrays = self.by_name(self._input_names(), inputs, parameters, time_s)
        first, *others = self.predict(arrays).values()
        return (first, *others) if others else first

    def _names_fields(self, given: object) -> bool:
        """Return whether a caller has passed fields, and none of the model's own arrays."""
        arrays = self.about.get("arrays", {})
        return isinstance(given, Mapping) and INPUT in arrays and arrays.keys().isdisjoint(given)

    @cached_property
    def _named_call(self) -> NamedCall:
        return NamedCall(self.about, self.contract, self.function.parameters)

    def by_name(
        self, names: Sequence[str], inputs: Sequence[Any], parameters: Named, time_s: Any
    ) -> Any:
        """Return the arrays `names` from the arguments of a call, with the parameters."""
        arrays = self.function.parameters.by_name(names, inputs, parameters, time_s)
        return self.function.parameters.added_to(arrays, parameters, time_s)

    @property
    def parameter_ranges(self) -> dict[str, tuple[float, float]]:
        """The lowest and the highest training value of each parameter that the model takes."""
        return dict(self.function.parameters.range_check.ranges)

    def _input_names(self) -> Sequence[str]:
        return ModelAttributes(self.model).inputs or self._module.inputs

    @cached_property
    def _module(self) -> Any:
        return self.module()

    def module(self) -> nn.Module:
        """Return the model as a differentiable module whose tensors have the units of the samples.

        It takes one tensor (samples, ...) for each of the model's `inputs`, and shares its
        parameters with `network`. Its results are on the device of the first tensor.

        Raises:
            DataError: The model has `collate`, or no `predict`.
            ConfigError: The normaliser is your own, and does more than shift and scale.
        """
        return as_module(self)

    @property
    def halo(self) -> int | None:
        """The most cells that a `part` needs beyond a cut, or None if it needs the whole grid."""
        return halo_of(ModelAttributes(self.model).traits)

    def part(self, grid: Sequence[int], cells: Sequence[slice]) -> Part:
        """Return the model for one rank's part of a domain. Its values are those of the whole grid.

        Args:
            grid: The cells of the whole domain along each axis, in array order.
            cells: For each axis, the slice of them that the rank owns.

        Raises:
            DataError: The network does not declare a finite reach, or a slice is empty.
        """
        return Part(self, grid, cells)

    def eval(self) -> Surrogate:
        """Return this model, which always predicts in evaluation mode."""
        return self

    def latest(self) -> Surrogate:
        """Return the model that its run folder has by now, or this one if there is no other."""
        return self if self.follower is None else self.follower.latest()

    def losses(
        self, arrays: Mapping[str, Array], *, parameters: Named = None, time_s: Any = None
    ) -> dict[str, float]:
        """Return the mean loss terms of arrays (samples, ...), without random draws."""
        arrays = self.function.parameters.added_to(arrays, parameters, time_s)

        def terms_of(network: nn.Module, tensors: Any) -> Mapping[str, Tensor]:
            if wants_context(self.model):
                tensors = tensors | self._context(arrays)
            return loss_terms(self.model, network, tensors)

        with self.seeded(int(self.about.get("seed", 0))):
            terms = self._call(terms_of, self.function.admit(arrays))
        return {name: term.item() for name, term in terms.items()}

    def _context(self, arrays: Mapping[str, Array]) -> dict[str, Tensor]:
        given = {name: np.asarray(array) for name, array in arrays.items()}
        scales = statistics(given, self.normaliser, self.moments)
        return context_tensors(given | scales, int(self.about.get("step", 0)))

    def seeded(self, seed: int | None) -> AbstractContextManager[None]:
        """Seed the network's random draws within a block. With None, torch's state is used."""
        if seed is None:
            return nullcontext()
        return seeded_rng(int(seed), self.device)

    @for_any_library
    def predict(
        self,
        arrays: Any,
        *,
        parameters: Named = None,
        time_s: Any = None,
        seed: int | None = None,
        draws: int | None = None,
    ) -> dict[str, Array]:
        """Predict a model's targets, such as the next fields or the spectra of particle clouds.

        Args:
            arrays: Inputs of shape (samples, ...), by name. A model with `collate` takes a list of
                samples instead, each a dict of arrays. Graphs of different sizes are lists of
                arrays, as are their results. A path stands for the last output in that file,
                and adds the "positions" of a mesh to the result.
            parameters: Those that the model takes, by name: numbers or (samples,). The arrays then
                lack their channels.
            time_s: Likewise the time of the target, if the model takes it.
            seed: Makes the draws of a stochastic network repeatable.
            draws: Predict this many times, which gives the shape (samples, draws, ...).

        Returns:
            Predictions of shape (samples, ...), by name. A field is NaN in the invalid cells of the
            latest input frame, and float64 if float32 would lose its signal.

        Raises:
            DataError: The model has no `predict`, or an array is missing, unknown or has the wrong
                shape.
        """
        again = partial(self.predict, time_s=time_s, seed=seed, draws=draws)
        if isinstance(arrays, str | os.PathLike):
            arrays, parameters = self._read(arrays, parameters)
            nodes = {POSITIONS: arrays[POSITIONS]} if POSITIONS in arrays else {}
            return again(arrays, parameters=parameters) | nodes
        if isinstance(arrays, Mapping) and _lists_meshes(arrays):
            each = [again(graph, parameters=parameters) for graph in ragged.singly(arrays)]
            results: dict[str, Any] = {name: [one[name][0] for one in each] for name in each[0]}
            return results
        arrays = self.function.admit(arrays, parameters, time_s)
        with self.seeded(seed):
            drawn = [self.results("predict", arrays) for _ in _count(1 if draws is None else draws)]
        if draws is None:
            return drawn[0]
        return {name: np.stack([one[name] for one in drawn], axis=1) for name in drawn[0]}

    def _read(
        self, file: str | os.PathLike[str], parameters: Named
    ) -> tuple[dict[str, Array], Named]:
        """Return the inputs in a file as a batch of one, and the parameters with the file's own."""
        from workflow.ingest.local.file_inputs import read_inputs

        with trusting("The model", self.trust):
            chain = [plugins.build(spec, "transforms") for spec in self.about["transforms"]]
        sample = read_inputs(Path(file).expanduser(), chain, self.about)
        function = self.function
        own = {n: value for n, value in sample.parameters.items() if n in function.parameters.names}
        inputs = sample.arrays.keys() & self.about["arrays"].keys() - {TARGET}
        arrays = {name: sample.arrays[name][None] for name in inputs}
        function.check.note_compared(arrays)
        return function.of_sample(arrays), own | as_dict(parameters)

    def results(self, method: str, arrays: Any) -> dict[str, Array]:
        """Return what a method gives for inputs that were already compared with the contract."""
        if method == "predict" and (output := predict_on_disk(self, arrays)) is not None:
            return {TARGET: output}
        return {name: y for (_, name), y in self.function.on_arrays(arrays, [method]).items()}

    @for_any_library
    def rollout(
        self,
        state: Array | Tensor | Mapping[str, Any] | str | os.PathLike[str],
        steps: int,
        *,
        given: Array | Tensor | None = None,
        parameters: Named = None,
        time_s: Any = None,
        mesh: Mapping[str, Any] | None = None,
        seed: int | None = None,
        draws: int | None = None,
        keep_graph: bool = False,
    ) -> Any:
        """Advance a model trained with `NextStep`, feeding it its own output.

        If any argument is a tensor, or an array of CuPy or JAX, so is the result. A tensor is
        differentiable if an argument requires a gradient.

        Args:
            state: The initial frames, oldest first: (samples, history x channels, *grid). A path
                stands for the last outputs in that file, with their mesh and given fields. The
                simulation's own dict of fields gives such a dict, with an axis of steps.
            steps: Number of model steps.
            given: The fields of `NextStep.given`: (samples, channels, *grid) if they are static, or
                (samples, steps, channels, *grid) at the end of each step, or with a `stride` as the
                mean over its outputs.
            parameters: The parameters that the model takes, by name: numbers, (samples,) or
                (samples, steps).
            time_s: If the model takes the time, that of the latest initial frame, or
                (samples, steps) at the end of each step.
            mesh: For a model on a graph, "positions" (axes, nodes) and "edges" (2, edges), each
                with or without a leading axis of samples.
            seed: Makes the draws of a stochastic network repeatable.
            draws: The number of independent rollouts from each state.
            keep_graph: Make a tensor differentiable in the weights in any case. The graph holds the
                activations of all steps.

        Returns:
            The frame after each step, (samples, steps, channels, *grid), or with `draws`,
            (samples, draws, steps, channels, *grid).

        Raises:
            DataError: The model cannot take its own output, or an argument does not fit it.
        """
        if isinstance(state, Mapping):
            named = self._named_call
            array, leading = named.join(state)
            start, fixed = array[:, : named.state_channels], array[:, named.state_channels :]
            frames = self.rollout(
                start,
                steps,
                given=fixed if given is None and fixed.shape[1] else given,
                parameters=named.parameters(state) | as_dict(parameters),
                time_s=time_s,
                seed=seed,
                draws=draws,
                keep_graph=keep_graph,
            )
            return named.split(frames, leading, state)
        if isinstance(state, str | os.PathLike):
            mesh, parameters = self._read(state, parameters)
            if INPUT not in mesh:
                raise DataError(f"{state} lacks some of the records that the model reads.")
            end = input_frames(self.about) * len(self.contract.channels([TARGET]))
            state, fixed = np.split(mesh.pop(INPUT), [end], axis=1)
            given = fixed if given is None and fixed.size else given
        model, memory = self.recurrent()
        once = partial(
            roll_out,
            model._step,
            self.about,
            state,
            steps,
            given=given,
            parameters=as_dict(parameters),
            time_s=time_s,
            mesh=mesh or {},
            channels=model.examples[INPUT].shape[1] if INPUT in model.examples else None,
            axes=model.examples[INPUT].ndim if INPUT in model.examples else 3,
            memory=memory,
        )
        arguments = tree_leaves([state, given, dict(as_dict(parameters)), time_s, dict(mesh or {})])
        keep_graph |= any(isinstance(one, Tensor) and one.requires_grad for one in arguments)
        with self.seeded(seed), nullcontext() if keep_graph else torch.no_grad():
            drawn = [once() for _ in _count(1 if draws is None else draws)]
        return drawn[0] if draws is None else library_of(drawn[0]).stack(drawn, axis=1)

    def _step(self, arrays: Mapping[str, Any], is_compared: bool) -> Mapping[str, Any]:
        if not device_of(*arrays.values()):
            return self.predict(arrays) if is_compared else self.results("predict", arrays)
        return {TARGET: self._module.compute(arrays)["predict", TARGET]}

    def recurrent(self) -> tuple[Surrogate, RecurrentMemory | None]:
        """Return the model that takes the state of its `memory` as its frames, and that memory.

        Any other model is returned as it is. So is an ONNX graph, which has only the parallel form.
        """
        if "onnx" in self.about or not (isinstance(self.model, Supervised) and self.model.memory):
            return self, None
        if compresses(self.normaliser):  # the memory is one of the compressed values
            return self, None
        frames = self.model.memory + 1
        channels = channel_count(self.network)
        normaliser, moments = self.normaliser, self.moments
        means = np.zeros(channels)
        if supports(normaliser, ChangesHistory):
            normaliser, moments = normaliser.with_history(frames, moments)
            means, _ = normaliser.scale(TARGET, means[None], moments)
        elif normaliser is not None:
            return self, None
        surplus = (self.model.input_frames - frames) * channels
        model = replace(
            self,
            model=replace(self.model, input_frames=frames),
            about={**self.about, "history": frames},
            examples={n: a[:, surplus:] if n == INPUT else a for n, a in self.examples.items()},
            normaliser=normaliser,
            moments=moments,
        )
        return model, RecurrentMemory(order=frames - 1, frames=self.model.input_frames, means=means)

    def with_mask(self, name: str, output: Array, arrays: Mapping[str, Array]) -> Array:
        """Return the prediction of an array with NaN where its latest input frame is invalid."""
        if name != TARGET or INPUT not in arrays:
            return output
        inputs = self.function.without_fills(INPUT, as_tensor(arrays[INPUT]))
        return self.function.masked(as_tensor(output), inputs).numpy()

    def predict_normalised(self, arrays: Mapping[str, Array]) -> dict[str, Tensor]:
        """Like `predict`, but return the network's own outputs, such as a mean and a variance."""
        return dict(self._call(self.function.method("predict"), arrays))

    def encode(self, arrays: Mapping[str, Array]) -> Array:
        """Encode clouds (samples, particles, features), given by name, as vectors (samples, size).

        Raises:
            DataError: The model has no `encode`, or an array is missing or has the wrong shape.
        """
        return self._on_clouds("encode", arrays)

    def reconstruct(self, arrays: Mapping[str, Array]) -> Array:
        """Encode and decode clouds, returning (samples, points, features); see `encode`."""
        return self._on_clouds("reconstruct", arrays)

    def _on_clouds(self, method: str, arrays: Mapping[str, Array]) -> Array:
        (result,) = self.results(method, self.function.admit(arrays)).values()
        return result

    def draw(self, arrays: Mapping[str, Array], *, clouds: int, seed: int) -> Array:
        """Sample particle clouds that are consistent with the given spectra.

        Args:
            arrays: Spectra and hints of shape (samples, ...), by name. Particles are ignored.
            clouds: Number of clouds per sample.
            seed: Seed of the noise.

        Returns:
            An array of shape (samples, clouds, particles, features).

        Raises:
            DataError: The model has no `draw`, or an array is unknown or has the wrong shape.
        """
        draw = self.function.method("draw")
        generator = torch.Generator().manual_seed(seed)
        cloud = ModelAttributes(self.model).cloud
        seen = self.function.admit({name: arrays[name] for name in arrays if name != cloud})
        drawn = self._call(partial(draw, clouds=clouds, generator=generator), seen)
        return self.array(cloud, drawn)

    def tensors(self, arrays: Mapping[str, Array]) -> dict[str, Tensor]:
        """Normalise arrays (samples, ...) and move them to the network's device."""
        return self.function.network_inputs(arrays)

    def _call(self, method: Any, arrays: Mapping[str, Array]) -> Any:
        return self.function.apply(method, self.tensors(arrays))


def _lists_meshes(arrays: Mapping[str, Any]) -> bool:
    """Return whether arrays are lists with an entry for each mesh, which need not be stackable."""
    lists = {name: values for name, values in arrays.items() if isinstance(values, list)}
    shapes = ({tuple(getattr(one, "shape", ())) for one in values} for values in lists.values())
    return EDGES in lists or any(len(own) > 1 for own in shapes)


def _count(draws: int) -> range:
    if draws < 1:
        raise DataError(f"surrogate: draws must be at least 1, got {draws}.")
    return range(draws)

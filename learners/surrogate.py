"""Export and load a trained model as one self-contained file (`billow export`).

    from learners.surrogate import load

    surrogate = load("khi.safetensors")
    clouds = surrogate.draw(surrogate.examples, clouds=10, seed=1)   # in the units of the samples

The file is in safetensors format and holds the exact weights, the normalisation moments, a few
validation samples and a JSON header. It can be read from any language and contains no code; the
model plug-in rebuilds the network.

`load` also reads run folders, and the compressed and ONNX files that `learners.deploy` writes.
"""

from __future__ import annotations

import copy
import importlib.util
import json
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
import torch
from safetensors import SafetensorError, safe_open
from safetensors.numpy import save
from torch import Tensor, nn

from learners.components.field_memory import RecurrentMemory, channel_count
from learners.context import context_tensors
from learners.inference import trust as trusted
from learners.inference.fill_values import as_tensor, without_fills
from learners.inference.function import PhysicalFunction
from learners.inference.parameters import Named, as_dict, device_of
from learners.inference.printing import describe_model
from learners.inference.rollout import input_frames, roll_out
from learners.inference.self_check import difference, verify_model, verify_weights
from learners.inference.trained import physical_dtype
from learners.networks import (
    Device,
    load_network,
    loss_terms,
    seeded_rng,
)
from learners.supervised import Supervised
from transforms.fields import autoregressive_stage
from workflow import plugins
from workflow.abilities import ragged
from workflow.abilities.context_arrays import context_of, statistics
from workflow.abilities.model_abilities import (
    ChangesHistory,
    ModelAttributes,
    wants_context,
)
from workflow.abilities.transform_abilities import DescribesUnits, supports
from workflow.arrays.digests import digest_of, digest_of_weights
from workflow.arrays.stored import is_intact
from workflow.contract import DataContract, extremes
from workflow.errors import CheckpointError, ConfigError, DataError
from workflow.guest import as_guest
from workflow.migrations.metadata import current_header
from workflow.migrations.stored_text import keep_stored_text
from workflow.protocols import SELF_CHECK
from workflow.state import plugin_code
from workflow.state.checkpoint import (
    best_or_all,
    inference_weights,
    list_checkpoints,
    read_checkpoint,
    read_newest_valid,
)
from workflow.state.source_facts import resume_arrays, source_facts, stored_extremes
from workflow.types import Array
from workflow.utils.commands import billow_command
from workflow.utils.credentials import hide_credentials, hide_in_text
from workflow.utils.files import check_new_path, replacing
from workflow.utils.install import install_command
from workflow.utils.prefixes import under as under
from workflow.utils.tracebacks import describe_error
from workflow.windows.rollout import library_of
from workflow.windows.steps import EDGES, INPUT, POSITIONS, TARGET, single_step

log = logging.getLogger(__name__)

FORMAT = "billow surrogate 1"
CHECKSUM = "checksum 1"  # key of the metadata; earlier releases lack it
FORMAT_2 = "billow surrogate 2"  # adds "encoded", "skipped" and "onnx" to the header
OURS = trusted.OURS  # packages whose plug-ins a file may name
EXAMPLES = 4  # validation samples exported with the weights
EXAMPLE_BYTES = 2**21  # that they may take in a file, or as much as the weights
HELD_OUT = "held_out/data/"  # key prefix in a checkpoint
MOMENTS, EXAMPLE = "moments/", "examples/"

T = TypeVar("T")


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
    follower: RunFollower | None = field(default=None, compare=False)
    trust: tuple[str, ...] = field(default=(), compare=False)

    def __repr__(self) -> str:
        return describe_model(self, self.parameter_ranges)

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

    @cached_property
    def function(self) -> PhysicalFunction:
        """What all the methods below call."""
        return PhysicalFunction(self)

    def __call__(self, *inputs: Any, parameters: Named = None, time_s: Any = None) -> Any:
        """Predict from the model's inputs (samples, ...), in the order of its `inputs`.

        NumPy arrays give an array, and tensors give a differentiable tensor; see `module`. Several
        results are a tuple. One dict of arrays gives a dict. For the keywords, see `predict`.
        """
        if len(inputs) == 1 and isinstance(inputs[0], Mapping | str | os.PathLike):
            return self.predict(inputs[0], parameters=parameters, time_s=time_s)
        if device_of(*inputs, *as_dict(parameters).values(), time_s):
            return self._module(*inputs, parameters=parameters, time_s=time_s)
        arrays = self.by_name(self._input_names(), inputs, parameters, time_s)
        first, *others = self.predict(arrays).values()
        return (first, *others) if others else first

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
            ConfigError: The normaliser does more than shift and scale.
        """
        from learners.deploy.physical import as_module

        return as_module(self)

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
        from workflow.inference.file_inputs import read_inputs

        with _trusting("The model", self.trust):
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
        return {name: y for (_, name), y in self.function.on_arrays(arrays, [method]).items()}

    def rollout(
        self,
        state: Array | Tensor | str | os.PathLike[str],
        steps: int,
        *,
        given: Array | Tensor | None = None,
        parameters: Named = None,
        time_s: Any = None,
        mesh: Mapping[str, Any] | None = None,
        seed: int | None = None,
        draws: int | None = None,
    ) -> Any:
        """Advance a model trained with `NextStep`, feeding it its own output.

        If any argument is a tensor, the result is one, and is differentiable in all of them.

        Args:
            state: The initial frames, oldest first: (samples, history x channels, *grid). A path
                stands for the last outputs in that file, with their mesh and given fields.
            steps: Number of model steps.
            given: The fields of `NextStep.given`: (samples, channels, *grid) if they are static, or
                (samples, steps, channels, *grid) at the end of each step.
            parameters: The parameters that the model takes, by name: numbers, (samples,) or
                (samples, steps).
            time_s: If the model takes the time, that of the latest initial frame, or
                (samples, steps) at the end of each step.
            mesh: For a model on a graph, "positions" (axes, nodes) and "edges" (2, edges), each
                with or without a leading axis of samples.
            seed: Makes the draws of a stochastic network repeatable.
            draws: The number of independent rollouts from each state.

        Returns:
            The frame after each step, (samples, steps, channels, *grid), or with `draws`,
            (samples, draws, steps, channels, *grid).

        Raises:
            DataError: The model cannot take its own output, or an argument does not fit it.
        """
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
        with self.seeded(seed):
            drawn = [once() for _ in _count(1 if draws is None else draws)]
        return drawn[0] if draws is None else library_of(drawn[0]).stack(drawn, axis=1)

    def _step(self, arrays: Mapping[str, Any]) -> Mapping[str, Any]:
        if not device_of(*arrays.values()):
            return self.predict(arrays)
        return {TARGET: self._module.compute(arrays)["predict", TARGET]}

    def recurrent(self) -> tuple[Surrogate, RecurrentMemory | None]:
        """Return the model that takes the state of its `memory` as its frames, and that memory.

        Any other model is returned as it is. So is an ONNX graph, which has only the parallel form.
        """
        if "onnx" in self.about or not (isinstance(self.model, Supervised) and self.model.memory):
            return self, None
        frames = self.model.memory + 1
        channels = channel_count(self.network)
        normaliser, moments = self.normaliser, self.moments
        means = np.zeros(channels)
        if supports(normaliser, ChangesHistory):
            normaliser, moments = normaliser.with_history(frames, moments)
            means = moments[f"{TARGET}/mean"]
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
        inputs = without_fills(arrays[INPUT], self.contract.fill_values, self.about)
        return self.function.masked(as_tensor(output), as_tensor(inputs)).numpy()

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


# ---------------------------------------------------------------- export and load


def export(place: Path, out: Path, *, allow_changed_code: bool = False) -> dict[str, Any]:
    """Export a checkpoint as one safetensors file.

    Args:
        place: A checkpoint, or a run folder whose best or newest valid checkpoint is used.
        out: File to write.
        allow_changed_code: Only warn if the model is no longer the trained one.

    Returns:
        The header: plug-in specs (model, normaliser, transforms), array shapes and units, parameter
        and sample counts, step, seed and weights digest.

    Raises:
        CheckpointError: There is no valid checkpoint.
        ConfigError: `out` cannot be written.
    """
    check_new_path(out)
    checkpoint, arrays, about = contents(place)
    verify_contents(arrays, about, checkpoint, allow_changed_code)
    check_without_credentials(arrays, about)
    about = public_header(about)
    write_file(out, serialise(with_few_examples(arrays), about))
    return about


def contents(place: Path) -> tuple[Path, dict[str, Array], dict[str, Any]]:
    """Return the checkpoint that `export` uses, and the arrays and header that it writes."""
    place = best_or_all(place)
    path, (state, moments, facts) = read_newest_valid(place, lambda p: (p, read_checkpoint(p)))
    weights = inference_weights(state)
    about = build_header(facts, weights, moments) | source_facts(path)
    saved = resume_arrays(path)
    about |= extremes.to_header(stored_extremes(path))
    about |= {key: facts[key] for key in (SELF_CHECK, plugin_code.KEY) if key in facts}
    arrays = {
        **weights,
        **{MOMENTS + name: array for name, array in moments.items()},
        **{EXAMPLE + name: array for name, array in _examples(saved, about).items()},
    }
    return path, arrays, about


def with_few_examples(arrays: Mapping[str, Array]) -> dict[str, Array]:
    """Keep as many examples as fit into a file. Without any, their arrays still have the shapes."""
    examples = {key: array for key, array in arrays.items() if key.startswith(EXAMPLE)}
    others = sum(array.nbytes for key, array in arrays.items() if key not in examples)
    count = max(EXAMPLE_BYTES, others) // max(1, sum(a[:1].nbytes for a in examples.values()))
    return {**arrays, **{key: array[:count] for key, array in examples.items()}}


def verify_contents(
    arrays: Mapping[str, Array], about: Mapping[str, Any], where: object, allow_changed_code: bool
) -> None:
    """Refuse the model of `contents` if it, or one of its transforms, is not the trained one."""
    with plugin_code.changed_code(allowed=allow_changed_code):
        verify_weights(plugins.build(about["model"], "learners.model"), arrays, about, where)


def public_header(about: Mapping[str, Any]) -> dict[str, Any]:
    """Return a header without the credentials in the arguments of its plug-ins."""
    specs = {part: about[part] for part in ("model", "normaliser", "transforms") if part in about}
    return {**about, **hide_credentials(specs)}


def check_without_credentials(arrays: Mapping[str, Array], about: Mapping[str, Any]) -> None:
    """Raise ConfigError unless the `public_header` builds the same model."""
    public = public_header(about)
    if public["model"] == about["model"]:
        return

    def self_check(header: Mapping[str, Any]) -> str | None:
        built = assemble(arrays, header, cpu=True)
        return difference(built.model, built.network, header)

    expected = self_check(about)
    try:
        problem = "" if self_check(public) == expected else "it gives another output"
    except Exception as e:  # the user's code can raise anything
        problem = hide_in_text(describe_error(e))
    if problem:
        raise ConfigError(
            f"An export holds no password or token, but the model needs one of its arguments: "
            f"with {public['model']}, {problem}. Let its code read the value from an environment "
            "variable if it gets '***', or export to ONNX or TorchScript."
        )


def serialise(arrays: Mapping[str, Array], about: Mapping[str, Any]) -> bytes:
    """Return the content of a safetensors export, in the oldest format that can hold it."""
    version = FORMAT_2 if about.keys() & {"encoded", "skipped"} else FORMAT
    ready = {name: np.asarray(array, order="C") for name, array in arrays.items()}
    return save(ready, metadata=file_header(version, ready, about))


def file_header(
    version: str, arrays: Mapping[str, Array], about: Mapping[str, Any]
) -> dict[str, str]:
    """Return the metadata of an export with exactly these arrays."""
    return {"format": version, "about": json.dumps(about), CHECKSUM: digest_of(arrays)}


def write_file(out: Path, content: bytes) -> None:
    """Write a file atomically; raise ConfigError if that fails."""
    try:
        out.parent.mkdir(parents=True, exist_ok=True)
        with replacing(out) as new:
            new.write_bytes(content)
    except OSError as e:
        raise ConfigError(f"--out {out}: cannot write it: {e}.") from e


def require_onnx(*more: str) -> None:
    """Raise ConfigError unless onnx, onnxruntime and any further packages are installed."""
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"  # before any of them can import onnxruntime
    for package in ("onnx", "onnxruntime", *more):
        if importlib.util.find_spec(package) is None:
            raise ConfigError(f"ONNX files require {package}. Run: {install_command('onnx')}")


@as_guest()
def load(
    path: str | os.PathLike[str],
    *,
    trust: str | tuple[str, ...] = (),
    device: Device = None,
    allow_changed_code: bool = False,
) -> Surrogate:
    """Load a trained model, unless it no longer computes what it did.

    Args:
        path: A safetensors or ONNX file of `billow export`, a checkpoint, or a run folder. The run
            may still be training; see `Surrogate.latest`.
        trust: Top-level packages, besides Billow's own, whose plug-ins the file may name. Loading
            runs their code, so list only packages that you trust.
        device: Where the network computes, such as "cpu" or "cuda:1". By default that is the GPU,
            if there is one. An ONNX graph always runs on the CPU.
        allow_changed_code: Only warn if the code of the model or of its transforms has changed.

    Raises:
        CheckpointError: The file is not a valid export, the folder has no checkpoint yet, either
            names an untrusted plug-in, or the code has changed since the training.
    """
    path = Path(path)
    checking = partial(
        plugin_code.changed_code, allowed=allow_changed_code, option="allow_changed_code=True"
    )

    def check(model: Any, network: nn.Module, about: Mapping[str, Any], where: object) -> None:
        with checking():
            verify_model(model, network, about, where)

    if path.is_dir():
        model = RunFollower(path.absolute(), trust, device).latest()
        check(model.model, model.network, model.about, path)  # later weights have the same code
    else:
        model = load_checked(path, trust, check, device)
        vars(model)["trust"] = plugins.package_names(trust)  # `replace` fails for an ONNX file
    if trust:  # otherwise it cannot call the user's transforms or normaliser
        with checking():
            plugin_code.verify_definitions(model.about, plugin_code.TRANSFORMS)
    return model


class RunFollower:
    """Loads the checkpoint of a folder that `export` would use, again after each new one."""

    def __init__(self, place: Path, trust: str | tuple[str, ...], device: Device = None) -> None:
        self._place = place
        self._trust = trust
        self._seen = list_checkpoints(place)[:1]
        self._device = device
        self._model = self._load()

    def latest(self) -> Surrogate:
        """Return the current model. A checkpoint that cannot be read leaves the earlier one."""
        newest = list_checkpoints(self._place)[:1]
        if newest != self._seen:
            self._seen = newest
            try:
                self._model = self._load()
            except (CheckpointError, OSError) as e:
                log.warning("Keeping the weights of step %s: %s", self._model.about["step"], e)
        return self._model

    @as_guest()
    def _load(self) -> Surrogate:
        with _trusting(self._place, self._trust):
            checkpoint, arrays, about = contents(self._place)
            model = assemble(arrays, about, where=str(checkpoint), device=self._device)
        return replace(model, follower=self, trust=plugins.package_names(self._trust))


def _trusting(path: str | Path, trust: str | tuple[str, ...]) -> AbstractContextManager[None]:
    return plugins.guarded(partial(trusted.load_trusted, str(path), plugins.package_names(trust)))


def load_checked(
    path: str | Path,
    trust: str | tuple[str, ...],
    check: Callable[..., None],
    device: Device = None,
) -> Surrogate:
    """Like `load`, with another function in place of the self-check's `verify`."""
    arrays, about, graph = _read(Path(path))

    def guarded(make: Callable[..., T], *arguments: Any) -> T:
        with as_guest(), _trusting(path, trust):
            return make(*arguments, where=str(path))

    def build() -> Surrogate:
        built = guarded(partial(assemble, device=device), arrays, about)
        check(built.model, built.network, about, path)
        return built

    if graph is None:
        return build()
    from learners.deploy.onnx_file import OnnxSurrogate

    return OnnxSurrogate(
        graph,
        arrays,
        about,
        build=build,
        build_normaliser=partial(guarded, _build_normaliser, about),
    )


def assemble(
    arrays: Mapping[str, Array],
    about: Mapping[str, Any],
    *,
    where: str = "export",
    cpu: bool = False,
    device: Device = None,
) -> Surrogate:
    """Build the model of an export's arrays and header. This trusts all plug-ins that they name."""
    model = plugins.build(about["model"], f"{where}: model")
    if not callable(getattr(model, "build", None)):
        raise CheckpointError(f"{where}: {about['model']} is not a model (it has no build method).")
    normaliser = _build_normaliser(about, where=where)
    state = dict(arrays)

    def decompress(network: nn.Module) -> None:
        try:
            if "skipped" in about:
                from learners.deploy.skipping import remove_blocks

                remove_blocks(network, about["skipped"])
            if "encoded" in about:
                from learners.deploy.encodings import decode_weights

                state.update(decode_weights(arrays, about["encoded"]))
        except (AttributeError, LookupError, RuntimeError, TypeError, ValueError) as e:
            raise CheckpointError(f"{where}: its compressed layers are damaged: {e!r}.") from e

    seed = int(about.get("seed", 0))
    device = "cpu" if cpu else device
    model, network = load_network(model, seed, state, device=device, adapt=decompress)
    return Surrogate(
        model=model,
        network=network,
        about=about,
        examples=under(EXAMPLE, arrays),
        normaliser=normaliser,
        moments=under(MOMENTS, arrays),
    )


def array_dtype(arrays: Mapping[str, Array], about: Mapping[str, Any], name: str) -> Any:
    """Return `Surrogate.dtype` from an export's arrays and header, which must be trusted."""
    return physical_dtype(_build_normaliser(about, where="export"), under(MOMENTS, arrays), name)


def _build_normaliser(about: Mapping[str, Any], *, where: str) -> Any:
    return about["normaliser"] and plugins.build(about["normaliser"], f"{where}: normaliser")


def build_header(
    facts: Mapping[str, Any], weights: Mapping[str, Array], moments: Mapping[str, Array]
) -> dict[str, Any]:
    """Return `Surrogate.about` from a checkpoint's metadata, without what it says of the source."""
    kept = copy.deepcopy(facts["kept"])
    keep_stored_text(kept, kept)
    model = plugins.build(kept["learners.model"], "learners.model")
    chain = [plugins.build(spec, "transforms.chain") for spec in kept["transforms.chain"]]
    units: dict[str, str] = {}
    for stage in chain:
        if supports(stage, DescribesUnits):
            units.update(stage.units())
    window = autoregressive_stage(chain)
    return {
        **({"history": window.history} if window else {}),
        "model": kept["learners.model"],
        "normaliser": kept["transforms.normaliser"],
        "transforms": kept["transforms.chain"],
        "arrays": {
            name: {"row": None if shape is None else list(shape), "units": units.get(name, "")}
            for name, shape in model.needs().items()
        },
        "parameters": sum(array.size for array in weights.values()),
        "samples": int(moments["samples"]) if "samples" in moments else None,
        "step": facts["step"],
        "seed": facts["seed"],
        "weights_digest": digest_of_weights(weights),
    }


def _examples(saved: Mapping[str, Array], about: Mapping[str, Any]) -> dict[str, Array]:
    """Return a few evenly spaced validation samples, if the checkpoint has any."""
    held = under(HELD_OUT, saved)
    intact = [sample for sample in ragged.split(held) if is_intact(sample.values())]
    if not intact or {"use": trusted.RAGGED} in about["transforms"]:
        return {}
    alike = [sample for sample in intact if ragged.are_alike([intact[0], sample])]
    places = np.linspace(0, len(alike) - 1, min(len(alike), EXAMPLES)).round().astype(int)
    samples = [single_step(alike[place], input_frames(about)) for place in places]
    names = [name for name in (*about["arrays"], *context_of(held)) if name in held]
    return {name: np.stack([sample[name] for sample in samples]) for name in names}


def _read(path: Path) -> tuple[dict[str, Array], dict[str, Any], bytes | None]:
    """Return the arrays, the header and, of an ONNX file, the whole content."""
    if path.is_dir():
        command = billow_command("export", path, "--out", "model.safetensors")
        raise CheckpointError(f"{path} is a folder. Load the file that this writes: {command}")
    graph = None
    try:
        with path.open("rb") as raw:
            start = raw.read(9)
        if start.startswith(b"PK\x03\x04"):
            raise CheckpointError(
                f"{path} cannot be read as a `billow export` file: it seems to be from torch.save. "
                "To train from its weights, name it in learners.model.init_from. Load a "
                "TorchScript export with torch.jit.load."
            )
        if start[:1] == b"\x08" and start[8:] != b"{":  # ONNX's version field, not a JSON length
            require_onnx()
            from learners.deploy.onnx_file import parse

            graph = path.read_bytes()
            arrays, header = parse(path, graph)
        else:
            with safe_open(path, framework="numpy") as file:
                header = file.metadata() or {}
                arrays = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
    except (OSError, SafetensorError) as e:
        raise CheckpointError(f"{path} cannot be read as a `billow export` file: {e}.") from e
    if header.get("format") not in (FORMAT, FORMAT_2):
        raise CheckpointError(
            f"{path} is not a `billow export` file: its format must be '{FORMAT}' or "
            f"'{FORMAT_2}', got '{header.get('format')}'."
        )
    if CHECKSUM in header and header[CHECKSUM] != digest_of(arrays):
        raise CheckpointError(
            f"{path} is damaged: its arrays do not match their checksum. Copy or export it again."
        )
    try:
        about = current_header(json.loads(header["about"]))
        keep_stored_text(about, about)
        required = ("model", "normaliser", *(("onnx", "arrays") if graph else ()))
        return arrays, {**about, **{name: about[name] for name in required}}, graph
    except (ValueError, LookupError, TypeError, RecursionError) as e:
        raise CheckpointError(f"{path}: its header is damaged: {e!r}.") from e

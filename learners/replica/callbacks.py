"""Run a config's `callbacks` in a learner, and turn their results into numbers and PNG files."""

from __future__ import annotations

import io
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from learners.evaluation.batches import batches_of
from learners.inference.checkpoint_contents import EXAMPLES, build_header
from learners.inference.parameters import Named
from learners.inference.surrogate import Surrogate
from learners.networks import for_inference
from workflow.data.abilities import ragged
from workflow.data.abilities.context_arrays import is_context, with_parameters
from workflow.data.arrays.stored import fetched
from workflow.data.contract import DataContract
from workflow.data.plugins import Call, show
from workflow.data.types import Array
from workflow.data.windows.steps import single_step
from workflow.errors import ConfigError, DataError
from workflow.scoring.callbacks import METHOD, STOP, CallbackRequest, CallbackResults
from workflow.scoring.score_units import Scoring, ValidationArrays
from workflow.state.images import MAX_BYTES
from workflow.system.global_state import GlobalState
from workflow.system.install import install_command
from workflow.system.tracebacks import describe_error

Arrays = Mapping[str, Array]
COLOUR_CHANNELS = (1, 3, 4)


class Samples(dict[str, Array]):
    """Validation samples of one model step, as arrays (samples, ...) in physical units."""

    def __init__(self, samples: Sequence[Arrays], history: int) -> None:
        super().__init__(_stacked([single_step(sample, history) for sample in samples]))
        self._samples = samples

    @property
    def unrolled(self) -> dict[str, Array]:
        """The arrays of all their steps; see `workflow.data.windows.steps`."""
        return _stacked(self._samples)


def _stacked(samples: Sequence[Arrays]) -> dict[str, Array]:
    samples = [with_parameters(sample, samples[0]) for sample in samples]
    stack: Any = np.stack if ragged.are_alike(samples) else list  # graphs may differ in size
    return {name: stack([np.array(sample[name]) for sample in samples]) for name in samples[0]}


@dataclass(frozen=True, kw_only=True)
class _BatchedSurrogate(Surrogate):
    """Gives the network no more samples at once than training does, so that it fits its device."""

    batch_size: int

    def results(self, method: str, arrays: Any) -> Any:
        return self._in_batches(partial(super().results, method), arrays, np.concatenate)

    def _call(self, method: Any, arrays: Any) -> Any:
        return self._in_batches(partial(super()._call, method), arrays, torch.cat)

    def _in_batches(self, call: Callable[..., Any], arrays: Any, join: Callable[..., Any]) -> Any:
        count = len(next(iter(arrays.values()), ())) if isinstance(arrays, Mapping) else 0
        if count <= self.batch_size or ragged.collates(self.model):
            return call(arrays)
        results = []
        for first in range(0, count, self.batch_size):
            batch = {name: array[first : first + self.batch_size] for name, array in arrays.items()}
            results.append(call(batch))
        if isinstance(results[0], Mapping):
            return {name: join([result[name] for result in results]) for name in results[0]}
        return join(results)

    def losses(
        self, arrays: Mapping[str, Array], *, parameters: Named = None, time_s: Any = None
    ) -> dict[str, float]:
        arrays = self.function.parameters.added_to(arrays, parameters, time_s)
        if ragged.collates(self.model):
            return super().losses(arrays)
        sums: dict[str, float] = {}
        count = ragged.count_samples(arrays)
        for batch in batches_of(ValidationArrays(arrays, Scoring(batch_size=self.batch_size))):
            for name, value in super().losses(batch).items():
                sums[name] = sums.get(name, 0.0) + value * (ragged.count_samples(batch) / count)
        return sums


class Callbacks:
    """The callbacks of one learner. Each is constructed on first use, and then kept."""

    def __init__(self, model: Any) -> None:
        self._model = model
        self._functions: dict[int, Callable[..., Any]] = {}

    def run(
        self, request: CallbackRequest, weights: Arrays, copy_network: Callable[[], nn.Module]
    ) -> CallbackResults:
        """Give each callback its own copy of the network and of the samples."""
        results = CallbackResults()
        for index, spec in enumerate(request.specs):
            use = spec["use"]
            try:
                with GlobalState(request.facts["seed"]).active():
                    model, samples = self._arguments(request, weights, copy_network())
                    returned = self._function(index, spec)(model, samples, request.step)
                _add_all(results, use, returned)
            except (Exception, SystemExit) as e:  # users' code can raise anything
                results.errors[use] = describe_error(e)
        return results

    def _function(self, index: int, spec: Mapping[str, Any]) -> Callable[..., Any]:
        if index not in self._functions:
            callback = Call.of(spec, f"callbacks.{index}").resolve()
            self._functions[index] = getattr(callback, METHOD, callback)
        return self._functions[index]

    def _arguments(
        self, request: CallbackRequest, weights: Arrays, network: nn.Module
    ) -> tuple[Surrogate, Any]:
        facts = {**request.facts, "step": request.step}
        about = (
            build_header(facts, weights, request.moments)
            | DataContract.from_stored(facts).to_stored()
        )
        needs = self._model.needs()
        needed = [
            {name: array for name, array in sample.items() if name in needs or is_context(name)}
            for sample in request.samples
        ]
        samples: Any
        if ragged.collates(self._model):
            samples = [fetched(sample) for sample in needed]
            examples = {}
        else:
            samples = Samples(needed, about.get("history", 0))
            count = EXAMPLES if ragged.are_alike(needed) else 1
            examples = {name: np.asarray(array[:count]) for name, array in samples.items()}
        model = _BatchedSurrogate(
            batch_size=request.batch_size,
            model=self._model,
            network=for_inference(network),
            about=about,
            examples=examples,
            normaliser=request.normaliser,
            moments=request.moments,
        )
        return model, samples


def _add_all(results: CallbackResults, use: str, returned: object) -> None:
    """Add what a callback has returned. An unusable value does not cost the others."""
    if not isinstance(returned, Mapping | None):
        raise DataError(f"It must return a dict or None, got {type(returned).__name__}.")
    for name, value in (returned or {}).items():
        try:
            if name != STOP:
                _add(results, str(name), value)
            elif value:
                results.stop = f"{use}: {value if isinstance(value, str) else 'it asked to stop'}"
        except Exception as e:  # also from drawing a user's figure
            results.errors[use] = f"{show(name)}: {describe_error(e)}"


def _add(results: CallbackResults, name: str, value: Any) -> None:
    if name in results.numbers or name in results.images:
        raise DataError("An earlier callback returns this name too.")
    if isinstance(value, Tensor):
        value = value.detach().cpu()
        value = (value.double() if value.is_floating_point() else value).numpy()
    file = io.BytesIO()
    if hasattr(value, "savefig"):
        _save_figure(value, file)
    else:
        array = np.asarray(value)
        if array.dtype.kind not in "biuf":
            raise DataError(f"Return a real number, an image or a figure, got {show(value)}.")
        if array.size == 1:
            results.numbers[name] = float(array.item())
            return
        _save_image(array, file)
    if file.tell() > MAX_BYTES:
        raise DataError(f"An image may take {MAX_BYTES >> 20} MiB, got {file.tell() >> 20}.")
    results.images[name] = file.getvalue()


def _save_figure(figure: Any, file: io.BytesIO) -> None:
    try:
        figure.savefig(file, format="png")
    finally:
        pyplot = sys.modules.get("matplotlib.pyplot")
        if pyplot is not None:  # it would keep every figure
            pyplot.close(figure)


def _save_image(array: Array, file: io.BytesIO) -> None:
    """Save values (rows, columns) with a colour map, or colours on the first or the last axis."""
    if find_spec("matplotlib") is None:
        raise ConfigError(f"Images need matplotlib. Run: {install_command('plot')}")
    from matplotlib.image import imsave

    shape = array.shape
    if array.ndim == 3 and shape[-1] not in COLOUR_CHANNELS:
        array = np.moveaxis(array, 0, -1)
    if array.ndim == 3 and array.shape[-1] == 1:
        array = array[..., 0]
    if array.ndim != 2 and not (array.ndim == 3 and array.shape[-1] in COLOUR_CHANNELS):
        raise DataError(f"An image has two axes, and perhaps one of colours, got shape {shape}.")
    imsave(file, np.ascontiguousarray(array), format="png")

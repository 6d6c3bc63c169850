"""Predictions and anomaly scores of single samples, for any exported model (`billow infer`)."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from contextlib import nullcontext, suppress
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from learners.components.distances import Sliced
from learners.inference.blocks import Blocks, every_kth, find_blocks, skipping
from learners.inference.fill_values import as_tensor
from learners.inference.function import UnitlessOutput
from learners.inference.loading import load_checked
from learners.inference.methods import declared_methods
from learners.inference.novelty import USUAL_NOVELTY, root_mean_square, standardised
from learners.inference.rollout import input_frames
from learners.inference.self_check import verify
from learners.inference.surrogate import Surrogate
from learners.inference.tilewise import scales_cells_alike
from learners.inference.trust import load_trusted, naming_the_flag
from learners.runtime.environment import deterministic_torch
from workflow.data import plugins
from workflow.data.abilities.context_arrays import is_context
from workflow.data.abilities.model_abilities import DEFAULT_CLOUD, ModelAttributes
from workflow.data.abilities.ragged import refuse_collating
from workflow.data.abilities.transform_abilities import Unrolls, augments, supports
from workflow.data.arrays import scratch, stored
from workflow.data.contract.cloud_columns import CloudColumns
from workflow.data.protocols import Transform
from workflow.data.recipes import channel_scale
from workflow.data.tiles import cells_of_tiles
from workflow.data.types import Array
from workflow.data.windows.rollout import Memory, latest_frame
from workflow.data.windows.steps import INPUT
from workflow.data.windows.trajectories import is_lost
from workflow.errors import CheckpointError, DataError
from workflow.scoring.mixing import vortex_score
from workflow.state.plugin_code import TRANSFORMS, verify_definitions

log = logging.getLogger(__name__)

PATCH, PARAMETERS = "transforms.fields:Patch", "transforms.fields:Parameters"

Arrays = Mapping[str, Array]


class Predictor:
    """Applies a model to samples in physical units, whose arrays have no axis of samples.

    Arrays may be stored; see `workflow.data.arrays.stored`.

    Args:
        path: An exported model.
        trust: Packages that it may import, as in `load_model`.
        threads: PyTorch threads.
        draws: Clouds that an inversion draws per sample.
        recurrent: Take the state of the model's memory in place of its frames, if it has one.

    Attributes:
        memory: Computes that state, or None.
    """

    def __init__(
        self,
        *,
        path: Path,
        trust: tuple[str, ...],
        threads: int,
        draws: int,
        recurrent: bool = False,
    ) -> None:
        self._recurrent = recurrent
        self.memory: Memory | None = None
        self._path, self._threads, self._draws = path, threads, draws
        self._trust = trust
        self._blocks: Blocks | None = None
        self.load(path)
        with naming_the_flag():  # an ONNX export builds these on first use
            self._model, self._needs, available, self._cloud = self._describe()
            _ = self._surrogate.normaliser
        refuse_collating(self._model, "billow infer")
        self._encodes = "encode" in available and self._cloud in self._needs
        self._methods: list[Callable[[Arrays, int], Arrays]] = []
        if "predict" in available:
            self._methods = [self._predict]
        if "draw" in available:
            self._methods.append(self._draw)
        elif "reconstruct" in available and not self._methods:
            self._methods = [lambda batch, seed: {self._cloud: self._surrogate.reconstruct(batch)}]
        if not self._methods:
            name = type(self._model).__name__
            log.warning("%s has no `predict`, so only scores are written.", name)
        if not self.contract.components and any(
            s.get("use") == PARAMETERS and s.get("names") is None for s in self.about["transforms"]
        ):
            log.warning(
                "The source must have the same parameter names as the training data. This cannot "
                "be checked, because the run's Parameters transform had no `names`."
            )

    def _describe(self) -> tuple[Any, set[str], set[str], str]:
        """Return the model, the arrays that it needs, its methods and the name of its cloud.

        The model is None if it is untrusted, but an ONNX graph can predict without it.
        """
        try:
            model = self._surrogate.model
        except CheckpointError:
            outputs = dict(self.about["onnx"]["outputs"].values())  # an array name by method
            available = outputs.keys() & {"predict", "reconstruct", "encode"}
            if available <= {"encode"}:
                raise
            cloud = outputs.get("reconstruct", DEFAULT_CLOUD)
            return None, set(self.about["arrays"]), available, cloud
        available = set(declared_methods(model))
        inner = getattr(model, "model", model)  # of a plug-in that wraps another
        return inner, set(model.needs()), available, ModelAttributes(model).cloud

    def load(self, path: Path) -> None:
        """Load other weights of the same model."""
        with naming_the_flag(), deterministic_torch(self._threads):
            self._surrogate = load_checked(path, self._trust, lambda *_: None)
            if self._recurrent:
                self._surrogate, self.memory = self._surrogate.recurrent()
        self.about, self.masks = self._surrogate.about, self._surrogate.masks
        self.contract = self._surrogate.contract

    def verify(self, where: object) -> None:
        """Raise ChangedCode unless the model and its transforms are those of the training."""
        self.chain()  # loads their files
        if "onnx" in self.about:  # a graph does not depend on the model's code
            verify_definitions(self.about, TRANSFORMS)
        else:
            verify(self._surrogate.model, self._surrogate.network, self.about, where)

    def surrogate(self) -> Surrogate:
        """Return the model; raise CheckpointError if its code is not trusted."""
        with naming_the_flag():
            _ = self._surrogate.model
        return self._surrogate

    def chain(self) -> tuple[Transform, ...]:
        """Build the run's transforms, without data augmentation and random patches."""
        guard = plugins.guarded(partial(load_trusted, str(self._path), self._trust))
        specs = self.about["transforms"]
        with naming_the_flag(), guard:
            stages = [plugins.build(spec, f"{self._path}: transforms") for spec in specs]
        stages = [stage.one_step() if supports(stage, Unrolls) else stage for stage in stages]
        return tuple(stage for stage in stages if not augments(stage))

    def predict(self, arrays: Arrays, *, skip_every: int, seed: int) -> dict[str, Array]:
        """Return all that the model can compute from the given arrays, by name."""
        run = partial(self._outputs, self._as_batch(arrays), seed)
        with deterministic_torch(self._threads):
            if skip_every and self._blocks is None and not self.about.get("onnx") and run():
                self._blocks = find_blocks(self._surrogate.network, run)
            blocks = self.skipped(skip_every)
            with skipping(self._surrogate.network, blocks) if blocks else nullcontext():
                return run()

    def vortex_score(self, outputs: Arrays) -> float | None:
        """Return the vortex score of the momenta among the results of `predict`, if any."""
        known = self.contract.arrays.get(self._cloud)  # the oldest exports describe no arrays
        if known is not None and not CloudColumns(known.channels).are_momenta:
            return None
        clouds = outputs.get(self._cloud)
        return None if clouds is None or clouds.ndim < 2 else vortex_score(clouds)

    def latent(self, arrays: Arrays, outputs: Arrays) -> Array | None:
        """Encode a sample's cloud or, if it has none, return the mean latent of the drawn ones."""
        if not self._encodes:
            return None
        batch = self._as_batch(arrays)
        if self._cloud not in batch:
            if self._cloud not in outputs:
                return None
            drawn = outputs[self._cloud].reshape(-1, *outputs[self._cloud].shape[-2:])
            batch = {name: array.repeat(len(drawn), axis=0) for name, array in batch.items()}
            batch[self._cloud] = drawn
        try:
            with deterministic_torch(self._threads):
                return np.asarray(self._surrogate.encode(batch).mean(axis=0))
        except DataError as e:
            if self._lacks_array(batch, e):
                return None
            raise

    def _lacks_array(self, batch: Arrays, error: Exception) -> bool:
        """Return whether an error names a missing array. Only the model knows what it needs."""
        missing = self._needs - batch.keys()
        return isinstance(error, DataError) and any(f"'{name}'" in str(error) for name in missing)

    def is_sound(self, arrays: Arrays, outputs: Arrays) -> bool:
        """Return whether the outputs are finite, apart from the cells that the input masks."""
        for name, output in outputs.items():
            if not stored.count_non_finite(output):
                continue
            if scratch.on_disk(output):  # the next state, whose samples have NaN for fill values
                frames = input_frames(self.about) * self.masks
                start = latest_frame(self._as_batch(arrays)[INPUT], frames, len(output))
                return bool(frames) and not scratch.count(is_lost, output, start)
            expected = self._surrogate.with_mask(
                name, np.zeros((1, *output.shape)), self._as_batch(arrays)
            )
            if not np.isfinite(output[~np.isnan(expected[0])]).all():
                return False
        return True

    def skipped(self, skip_every: int) -> Blocks:
        """Return the blocks that `predict` skips."""
        blocks = self._blocks or {}
        return every_kth(blocks, skip_every) if len(blocks) >= skip_every else {}

    @np.errstate(all="ignore")
    def scores(self, arrays: Arrays, outputs: Arrays) -> dict[str, float]:
        """Return "error", "novelty" and "anomaly" as far as they exist.

        They are defined in docs/development/formats.md.
        """
        names, scores = [name for name in arrays if name in self._needs], {}
        complete = self._needs <= arrays.keys()
        if not outputs and (self._methods or not complete):
            return {}

        @cache
        def seen(name: str) -> Any:
            return self._normalised(name, np.asarray(arrays[name])[None], has_fills=True)

        def novelty(name: str) -> float:
            known = self._rms_from_moments(name, arrays[name])
            return self._rms(seen(name)) if known is None else known

        with naming_the_flag(), deterministic_torch(self._threads):
            errors = [self._error(n, outputs[n], seen(n)) for n in outputs if n in names]
            if None in errors or not errors:
                errors = (
                    [self._surrogate.losses(self._as_batch(arrays))["total"]] if complete else []
                )
        has_examples = any(map(len, self._surrogate.examples.values()))
        if self._surrogate.normaliser is not None or has_examples:
            scores["anomaly"] = scores["novelty"] = max(map(novelty, names))
        if errors:
            scores["error"] = float(np.array(errors).mean())
            scores["anomaly"] = scores["error"] + max(0, scores.get("novelty", 0) - USUAL_NOVELTY)
        return {name: math.inf if math.isnan(value) else value for name, value in scores.items()}

    def _error(self, name: str, output: Array, seen: Array) -> float | None:
        """Return the distance from an observed sample, or None if they cannot be compared."""
        if name == self._cloud and seen.ndim == 3 and output.shape[-1] == seen.shape[-1]:
            clouds = self._normalised(name, output.reshape(-1, *output.shape[-2:]))
            return float(Sliced()(torch.tensor(clouds), torch.tensor(seen)).mean())
        if output.shape != seen.shape[1:]:
            return None
        predicted = self._normalised(name, output[None])
        return self._rms(scratch.elementwise(np.subtract, predicted, seen))

    def _rms(self, array: Array) -> float:
        return root_mean_square(array, masks=self.masks)

    def _rms_from_moments(self, name: str, array: Array) -> float | None:
        """Return the RMS of a normalised array without reading it, if it is stored and unmasked."""
        if self.masks or not stored.is_stored(array):
            return None
        surrogate = self._surrogate
        scale = channel_scale(surrogate.normaliser, name, (1, *array.shape), surrogate.moments)
        if scale is None or scale[0].ndim != array.ndim:  # the moments are those of the first axis
            return None
        (mean, squares), (centre, std) = stored.channel_moments(array), map(np.ravel, scale)
        variance = squares / (array.size // len(array))
        return math.sqrt(np.mean(variance / std / std + np.square((mean - centre) / std)))

    def _outputs(self, batch: Arrays, seed: int) -> dict[str, Array]:
        outputs: dict[str, Array] = {}
        for method in self._methods:
            try:
                outputs |= {
                    name: _only_sample(array) for name, array in method(batch, seed).items()
                }
            except (ValueError, RuntimeError, AssertionError) as e:
                if self._lacks_array(batch, e):
                    continue
                if any(spec.get("use") == PATCH for spec in self.about["transforms"]):
                    raise DataError(
                        f"The model was trained with Patch and fails on a whole box: {e} Use the "
                        "run folder of a network that accepts any grid, or train with "
                        "source.tiles instead of Patch."
                    ) from e
                raise
        return outputs

    def _predict(self, batch: Arrays, seed: int) -> Arrays:
        model = self._surrogate
        with suppress(UnitlessOutput), model.seeded(seed):
            return model.results("predict", model.function.of_sample(batch))
        with model.seeded(seed):
            normalised = model.predict_normalised(batch)
        outputs = {}
        for name, output in normalised.items():
            try:
                outputs[name] = model.with_mask(name, model.array(name, output), batch)
            except DataError:
                outputs[f"{name}_normalised"] = output.detach().cpu().numpy()
        return outputs

    def _draw(self, batch: Arrays, seed: int) -> Arrays:
        return {self._cloud: self._surrogate.draw(batch, clouds=self._draws, seed=seed)}

    def _as_batch(self, arrays: Arrays) -> dict[str, Array]:
        names = [name for name in arrays if name in self._needs or is_context(name)]
        return {name: np.asarray(arrays[name])[None] for name in names}

    def _normalised(self, name: str, batch: Array, *, has_fills: bool = False) -> Any:
        def of(cells: Array) -> Array:
            if has_fills and self.contract.fill_values:
                cells = self._surrogate.function.without_fills(name, as_tensor(cells)).numpy()
            return standardised(self._surrogate, name, cells, is_cloud=name == self._cloud)

        if not (scratch.on_disk(batch) and scales_cells_alike(self._surrogate, name, batch.shape)):
            return of(batch)
        normalised = scratch.create(batch.shape, np.float32)
        for cells in cells_of_tiles(batch.shape[2:]):
            normalised[:, :, *cells] = of(batch[:, :, *cells])
        return normalised


def _only_sample(batch: Array) -> Array:
    if batch.shape[:1] != (1,):
        raise DataError(
            f"The model returned shape {batch.shape} for a batch of one sample. It must keep the "
            "axis of samples, which squeeze() without a dimension removes."
        )
    return batch[0, ...]

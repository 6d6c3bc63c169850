"""The methods of a learner that validation calls. None of them changes what it has learned."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from learners.data.inputs import field_names, to_tensors, without_cloud
from learners.evaluation.batches import batches_of, mean_losses
from learners.inference.self_check import FINAL_WORK, PERIODIC_WORK, is_large, record
from learners.networks import eval_mode, infer, seeded_rng
from learners.replica.callbacks import Callbacks
from learners.replica.model_replica import ModelReplica
from learners.replica.side_effects import parameters_preserved
from learners.runtime.environment import torch_threads
from learners.state.buffers import Buffers
from learners.state.snapshots import view_weights, with_weights
from workflow.data.abilities import ragged
from workflow.data.abilities.context_arrays import without_context
from workflow.data.abilities.model_abilities import (
    Draws,
    ModelAttributes,
    Predicts,
    Reconstructs,
    predicts_cloud,
    supports,
)
from workflow.data.abilities.patches import RIM
from workflow.data.module_copy import copy_network
from workflow.data.types import Array
from workflow.scoring.callbacks import CallbackRequest, CallbackResults
from workflow.scoring.score_units import scoring_of
from workflow.state.checkpoint import inference_weights

log = logging.getLogger(__name__)


class ValidatingReplica(ModelReplica):
    """Evaluates the network, with the moving average of its parameters if there is one."""

    divides_windows = True
    # During `evaluate_windows`, so that one copy of the network serves all windows.
    _scored_state: Mapping[str, Array] | None = None
    _scored_network: torch.nn.Module | None = None
    _saved = False  # the parameters are restored afterwards

    def evaluate_windows(
        self,
        windows: Mapping[str, Mapping[str, Array]],
        state: Mapping[str, Array] | None = None,
    ) -> Mapping[str, Any]:
        """Call `evaluate` for each window; see `workflow.protocols.Learner`."""
        began = time.perf_counter()
        losses = {}
        samples = {}
        self._scored_state = state
        with ExitStack() as stack:
            stack.callback(
                vars(self).update, _scored_state=None, _scored_network=None, _saved=False
            )
            if self.size and state is None:
                stack.enter_context(parameters_preserved(self._network))
                self._saved = True
            for name, arrays in windows.items():  # large ones are gathered on each access
                losses[name] = self.evaluate(arrays, state)
                samples[name] = ragged.count_samples(arrays)
                del arrays  # before the next one is gathered
        return {"losses": losses, "rows": samples, "busy_s": time.perf_counter() - began}

    def evaluate(
        self, arrays: Mapping[str, Array], state: Mapping[str, Array] | None = None
    ) -> Mapping[str, float]:
        """Return the loss terms averaged over the samples, without random draws.

        Args:
            arrays: Normalised arrays of shape (samples, ...).
            state: Weights to evaluate instead of the learner's own, which are left unchanged.
        """
        network = self._network_of(state, arrays)
        with self._evaluating(network):
            to_tensors = partial(self._tensors, where="evaluation")
            return mean_losses(self._model, network, arrays, to_tensors)

    def _network_of(
        self, state: Mapping[str, Array] | None, arrays: Mapping[str, Array]
    ) -> torch.nn.Module:
        """Return the network, prepared for these arrays, or another with the weights of a state."""
        first = next(batches_of(arrays))
        self.prepare(first)
        if state is None:
            return self._network
        if state is not self._scored_state:
            return self._network_with(state, first)
        if self._scored_network is None:
            self._scored_network = self._network_with(state, first)
        return self._scored_network

    def _network_with(
        self, state: Mapping[str, Array], first: Mapping[str, Array]
    ) -> torch.nn.Module:
        if not self._is_blank(state):
            return with_weights(self._network, inference_weights(state))
        network = self._build()
        self._materialise(network, first)
        return network

    def predict(
        self, arrays: Mapping[str, Array], state: Mapping[str, Array] | None = None
    ) -> dict[str, Array]:
        """Return normalised predictions (samples, ...) by name, or {} if the model makes none.

        Args:
            arrays: Normalised arrays of shape (samples, ...). Only the model's inputs are required.
            state: Weights to use instead of the learner's own.
        """
        model = self._model
        needs = model.needs()
        if not supports(model, Predicts):
            return {}
        network = self._network_of(state, arrays)
        inputs = ModelAttributes(model).inputs
        if inputs is not None:
            needs = {n: shape for n, shape in needs.items() if n in arrays or n in inputs}
        where = f"{self.name}, prediction"
        masked = field_names(model)
        parts = []
        with self._evaluating(network, scoring_of(arrays).draw):
            for batch in batches_of(arrays):
                tensors = to_tensors(batch, needs, where=where, device=self.device, masked=masked)
                if RIM in batch:
                    tensors[RIM] = torch.tensor(batch[RIM])
                outputs = infer(partial(model.predict, network, tensors))
                parts.append(
                    {n: t.detach().float().cpu().numpy().copy() for n, t in outputs.items()}
                )
        if len(parts) == 1:
            return parts[0]
        return {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}

    def self_check(self, is_final: bool = True) -> dict[str, Any]:
        """Return what a checkpoint of the present weights keeps for `self_check.verify`.

        Args:
            is_final: Whether training is over. Otherwise the check gets less work.
        """
        inputs = self._check_inputs
        if not is_final:
            inputs = [one for one in inputs if self.device.type == "cpu" or not is_large(one)]
        if not (self.size and inputs):
            return {}
        make_copy = partial(copy_network, self._network)
        if self._average:
            weights = inference_weights(view_weights(self._network) | self._average.views())
            make_copy = partial(with_weights, self._network, weights)
        with torch_threads(self._threads):
            return record(self._model, make_copy, inputs, FINAL_WORK if is_final else PERIODIC_WORK)

    def run_callbacks(
        self, request: CallbackRequest, state: Mapping[str, Array] | None = None
    ) -> CallbackResults:
        """Call a config's callbacks with the learner's weights, or with those of a `state`."""
        weights = inference_weights(self.view_state() if state is None else state)
        with self._model_kernels(), seeded_rng(self._seed, self.device):
            copy_network = partial(with_weights, self._network, weights)
            return self._callbacks.run(request, weights, copy_network)

    @cached_property
    def _callbacks(self) -> Callbacks:
        return Callbacks(self._model)

    def imagine(
        self, arrays: Mapping[str, Array], state: Mapping[str, Array] | None = None
    ) -> Mapping[str, Any]:
        """Generate particle clouds for a preview; see `workflow.data.protocols.Imagines`."""
        try:
            network = self._network_of(state, arrays)
            generator = torch.Generator().manual_seed(0)
            parts = []
            with self._evaluating(network), torch.no_grad():
                for batch in batches_of(arrays):
                    tensors = self._tensors(without_context(batch), where="model preview")
                    parts.append(self._generate(network, tensors, generator))
        except Exception as e:  # a failure in model code should only cost the preview
            log.warning("%s could not generate preview particles: %r", self.name, e)
            return {"way": f"{type(self._model).__name__} failed to generate particles ({e!r})"}
        if "clouds" not in parts[0]:
            return parts[0]
        return {**parts[0], "clouds": np.concatenate([part["clouds"] for part in parts])}

    def _generate(
        self, network: torch.nn.Module, tensors: Mapping[str, Tensor], generator: torch.Generator
    ) -> Mapping[str, Any]:
        model = self._model
        cloud = ModelAttributes(model).cloud
        if supports(model, Draws):
            blind = without_cloud(tensors, cloud)
            clouds = model.draw(network, blind, clouds=1, generator=generator)[:, 0]
            way = "from radiation alone"
        elif supports(model, Predicts) and predicts_cloud(model):
            clouds = model.predict(network, without_cloud(tensors, cloud))[cloud]
            way = "from its inputs alone"
        elif supports(model, Reconstructs):
            clouds = model.reconstruct(network, tensors)
            way = "from latents"
        else:
            return {"way": f"{type(model).__name__} does not generate particles"}
        copied = ModelAttributes(model).copies_moments
        return {"clouds": clouds.cpu().numpy(), "array": cloud, "way": way, "copied": copied}

    @contextmanager
    def _evaluating(self, network: torch.nn.Module, draw: int = 0) -> Iterator[None]:
        with ExitStack() as stack:
            stack.enter_context(self._model_kernels())
            stack.enter_context(seeded_rng(self._seed ^ draw, self.device))
            stack.enter_context(Buffers(network).preserved())
            if network is self._network and not self._saved:
                stack.enter_context(parameters_preserved(network))
            if network is self._network and self._average:  # before `eval` folds or caches weights
                stack.enter_context(self._average.applied())
            stack.enter_context(eval_mode(network))
            yield

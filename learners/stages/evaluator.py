"""The actor that sees the whole model: it chooses the split, validates and joins checkpoints."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

from torch import Tensor

from learners.components.complex_values import as_real
from learners.learner import TorchLearner
from learners.runtime.environment import deterministic_torch
from learners.stages import partition
from learners.stages.checks import check_local_loss, compare_gradients
from learners.stages.heads import head_shape
from learners.stages.links import copy_message
from learners.stages.stage import Message, Stage, head_inputs, trace_model
from learners.stages.trace import without_weights
from learners.state.snapshots import load_weights, view_weights
from workflow.averaging.pipeline import Split
from workflow.config.schema import StagesConfig
from workflow.data.types import Array, Batch
from workflow.errors import BillowError, ConfigError
from workflow.system.tracebacks import describe_error

CHECKED_SAMPLES = 2  # the fewest that batch normalisation accepts


class Evaluator(TorchLearner):
    """A learner on the CPU that receives the stages' weights and holds no optimizer state."""

    def split(self, config: StagesConfig, batch: Batch) -> Split:
        """Split the model, and check on a batch that this leaves its gradient unchanged.

        Raises:
            ConfigError: The model cannot be split. The message names the layer.
        """
        try:
            with deterministic_torch(self._threads):
                return self._split(config, batch)
        except BillowError:
            raise
        except Exception as e:  # users' code can raise anything
            raise ConfigError(f"learners.stages: the model failed: {describe_error(e)}") from e

    def _split(self, config: StagesConfig, batch: Batch) -> Split:
        inputs = self._tensors(batch.arrays, where="split")
        batch = replace(
            batch, arrays={name: a[:CHECKED_SAMPLES] for name, a in batch.arrays.items()}
        )
        skeleton = without_weights(self._network)  # as the stages see it, before any call
        terms, flat = self.backward(batch)
        trace = trace_model(self._model, skeleton, inputs)
        layers = config.split_at or partition.balance(trace, config.count)
        owners, sizes = partition.owners(trace, layers), [0] * config.count
        for name, parameter in self._parameters.items():
            sizes[owners[name]] += parameter.numel()
        split = Split(layers=layers, owners=owners, parameters=sizes)
        lengths = [as_real(p).numel() for p in self._parameters.values()]
        whole = zip(self._parameters, flat[: sum(lengths)].split_with_sizes(lengths), strict=True)
        compare_gradients(self._split_gradients(split, batch), dict(whole))
        if config.schedule != "greedy":
            return split
        (output,) = trace.outputs.values()
        if math.isfinite(terms["total"]):
            check_local_loss(self._model, self._network, inputs, output.shape)
        sent = [partition.crossing(trace, cut) for cut in partition.bounds(trace, layers)[1:-1]]
        heads = [[head_shape(v.shape, output.shape) for v in head_inputs(some)] for some in sent]
        return replace(split, heads=dict(enumerate(heads)))

    def _split_gradients(self, split: Split, batch: Batch) -> dict[str, Tensor]:
        message: Message = {}
        gradients: Message = {}
        passes = []
        for index in range(len(split.parameters)):
            network = self._build()
            load_weights(network, view_weights(self._network))
            stage = Stage(self._model, network, split, index, device=self.device)
            passes.append((stage, stage.forward(batch, message)))
            message = copy_message(passes[-1][1].sent)
        for stage, forward in reversed(passes):
            message = stage.backward(forward, message)
            gradients |= {n: p.grad for n, p in stage.parameters.items() if p.grad is not None}
        return {name: as_real(g.to_dense()).reshape(-1) for name, g in gradients.items()}

    def state(self, shares: Sequence[Mapping[str, Array]] = ()) -> Mapping[str, Array]:
        """Join the states of the stages. Without any, return the initial state."""
        return {name: a for share in shares for name, a in share.items()} or super().state()

    def load_stages(self, shares: Sequence[Mapping[str, Array]]) -> str:
        """Load the weights of all stages, and return their digest."""
        load_weights(self._network, self.state(shares))
        return self.digest()

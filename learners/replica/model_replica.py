"""A learner's copy of the network and the optimizer: how it is built, saved and restored."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import Any

import numpy as np
import torch
from torch import Tensor

from learners.data.huge_cells import with_huge_cells_masked
from learners.data.prefetch import DeviceCopy
from learners.inference import self_check
from learners.networks import (
    build_network,
    eval_mode,
    infer,
    loss_terms,
    model_tensors,
    on_cpu,
    seeded_rng,
    wants_gpu,
)
from learners.protocols import Model, Optimizer
from learners.reducers.optimizer_shard import merge_shards
from learners.replica.pretrained import load_initial_weights
from learners.runtime.environment import deterministic_torch, full_float32, torch_threads
from learners.state.average import WeightAverage
from learners.state.buffers import Buffers
from learners.state.checksum import WeightChecksum
from learners.state.layout import FlatLayout
from learners.state.restrictions import check_gradients_only
from learners.state.snapshots import (
    OPTIMIZER,
    WEIGHTS,
    OptimizerState,
    lazy_weights,
    load_weights,
    view_weights,
    with_weights,
)
from workflow.data.abilities import ragged
from workflow.data.abilities.context_arrays import context_of
from workflow.data.abilities.model_abilities import ModelAttributes, wants_context
from workflow.data.arrays.digests import digest_of
from workflow.data.protocols import LAST_STEP
from workflow.data.types import Array
from workflow.errors import ConfigError

SKIPPED = "optimizer/skipped"  # state key: earlier steps without an update, if there were any
TOGGLED = "optimizer/toggled"  # the same: 1 for each parameter that was frozen or unfrozen


class ModelReplica:
    """The state of a `learners.learner.TorchLearner`, which documents arguments and attributes."""

    def __init__(
        self,
        *,
        name: str,
        model: Model,
        optimizer: Optimizer,
        seed: int,
        threads: int,
        device: str | None,
        gradients_only: str,
        ema: float | None,
        deterministic: bool,
    ) -> None:
        self.name = name
        self._model = on_cpu(model) if device == "cpu" else model
        self._optimizer_plugin = optimizer
        self._seed = seed
        self._threads = threads
        self._gradients_only = gradients_only
        self._ema = ema
        self._deterministic = deterministic
        # The tail of a flat gradient flags unused parameters and holds the changes of buffers.
        self._has_tail = not (gradients_only or ModelAttributes(model).gradients_only)
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # deterministic cuBLAS
        os.environ.setdefault("ROCBLAS_DEFAULT_ATOMICS_MODE", "0")  # the same on AMD's GPUs
        self._placement = device or ("cuda" if wants_gpu(model) else None)
        self._check_inputs: list[self_check.Encoded] = []  # from the first batch
        self._reset()

    # ------------------------------------------------------------ construction

    def _reset(self) -> None:
        """Return to the state before the first step."""
        self._network = self._build()
        self._average: WeightAverage | None = None
        self._updates = 0  # applied so far; fewer than the steps if some were skipped
        self.device = next(self._network.parameters()).device
        self.size = 0
        self.last_step = -1
        shapes = self._declared_shapes()
        if not lazy_weights(self._network):
            self._attach()
        elif shapes is not None and not (
            ragged.collates(self._model) or wants_context(self._model)
        ):
            self.prepare({name: np.zeros((1, *shape)) for name, shape in shapes.items()})
            self._check_inputs = []
        else:
            self._try_optimizer()
        self._sized_by_data = not self.size

    def _build(self) -> torch.nn.Module:
        with deterministic_torch(self._threads):
            network = build_network(self._model, self._seed)
        load_initial_weights(self._model, network)
        return network.to(self._placement) if self._placement else network

    def _declared_shapes(self) -> dict[str, list[int]] | None:
        """Return the shapes of a sample's arrays, or None if any depends on the data."""
        shapes = {}
        for name, shape in self._model.needs().items():
            if shape is None or None in shape:
                return None
            shapes[name] = [length for length in shape if length is not None]
        return shapes

    def _try_optimizer(self) -> None:
        """Report a wrong optimizer now, although lazy layers must wait for the first batch."""
        names = [name for name, _ in self._network.named_parameters()]
        self._optimizer_plugin.build({name: torch.nn.Parameter(torch.ones(1, 1)) for name in names})

    def prepare(self, arrays: Mapping[str, Array]) -> None:
        """Initialise any lazy layers from a batch (samples, ...), so that `size` is known."""
        self._check_inputs = self._check_inputs or self_check.condense(self._example(arrays))
        if not self.size:
            self._materialise(self._network, arrays)
            self._attach()

    def _example(self, arrays: Mapping[str, Array]) -> Mapping[str, Array]:
        """Return a batch that the network takes in one pass."""
        has_graphs = ragged.is_ragged(arrays) and not ragged.collates(self._model)
        return ragged.singly(arrays)[0] if has_graphs else arrays

    def _materialise(self, network: torch.nn.Module, arrays: Mapping[str, Array]) -> None:
        arrays = self._example(arrays)
        tensors = self._tensors(arrays, where="lazy layers")
        if not ragged.is_ragged(arrays):  # learners see different batches, so use only the shapes
            context = {name: tensor[[0, 0]] for name, tensor in context_of(tensors).items()}
            tensors = {name: t.new_ones(2, *t.shape[1:]) for name, t in tensors.items()} | context
        with (
            deterministic_torch(self._threads),
            seeded_rng(self._seed, self.device),
            eval_mode(network),
        ):
            infer(lambda: loss_terms(self._model, network, tensors))
        still_lazy = lazy_weights(network)
        if still_lazy:
            raise ConfigError(
                f"learners.model: the lazy weight '{still_lazy[0]}' is not used in evaluation, so "
                "its shape is unknown. Give the layer a size, or remove it."
            )
        if not ModelAttributes(self._model).init_strict:  # only now is it known what fits
            load_initial_weights(self._model, network)

    def _attach(self) -> None:
        """Create everything that depends on the shapes of the weights."""
        self._parameters = dict(self._network.named_parameters())
        if self._gradients_only:
            check_gradients_only(self._gradients_only, self._network, self._optimizer_plugin)
        self._trainable_at_first = self._trainable()
        self._optimizer = OptimizerState(self._optimizer_plugin, self._parameters)
        self._buffers = Buffers(self._network)
        self._checksum = WeightChecksum(self._network)
        self._average = WeightAverage(self._parameters, self._ema) if self._ema else None
        self._layout = FlatLayout(
            self._parameters.values(),
            flags=self._has_tail,
            buffer_size=self._buffers.size if self._has_tail else 0,
        )
        self._shapes = {WEIGHTS + name: tuple(p.shape) for name, p in self._parameters.items()}
        self.size = self._layout.size

    def _trainable(self) -> Array:
        return np.array([parameter.requires_grad for parameter in self._parameters.values()])

    def _set_trainable(self, flags: Array) -> None:
        for parameter, flag in zip(self._parameters.values(), flags, strict=True):
            parameter.requires_grad_(bool(flag))

    # ------------------------------------------------------------ calling the model

    def _tensors(
        self,
        arrays: Mapping[str, Array],
        *,
        where: str,
        copies: dict[str, DeviceCopy] | None = None,
        step: int | None = None,
    ) -> Any:
        """Return the model's input tensors; raise DataError if an array is invalid."""
        if ModelAttributes(self._model).input_frames and (masked := with_huge_cells_masked(arrays)):
            arrays = {**arrays, **masked}
            copies = {name: copy for name, copy in (copies or {}).items() if name not in masked}
        return model_tensors(
            self._model,
            arrays,
            where=f"{self.name}, {where}",
            device=self.device,
            step=self.last_step + 1 if step is None else step,
            copies=copies,
        )

    def _model_kernels(self, *, strict: bool = False) -> AbstractContextManager[object]:
        """Apply the settings under which the model computes, until the returned context ends."""
        settings = ExitStack()
        if self._deterministic or strict or self.device.type != "cuda":
            settings.enter_context(deterministic_torch(self._threads, strict=strict))
        else:
            settings.enter_context(torch_threads(self._threads))
        if not ModelAttributes(self._model).tf32:  # the model itself cannot cover its backward pass
            settings.enter_context(full_float32())
        return settings

    # ------------------------------------------------------------ state

    def state(self, shares: Sequence[Mapping[str, Array]] = ()) -> Mapping[str, Array]:
        """Copy the "weights/<name>", the "optimizer/<...>" state and any "average/<name>".

        Args:
            shares: State shards to merge in when the reducers hold the optimizer state.
        """
        return {name: array.copy() for name, array in self.view_state(shares).items()}

    def view_state(self, shares: Sequence[Mapping[str, Array]] = ()) -> Mapping[str, Array]:
        """Like `state`, but the arrays may change with the next step."""
        counters = {LAST_STEP: np.array(self.last_step, dtype=np.int64)}
        if self._has_blank_state():
            return counters
        skipped = self.last_step + 1 - self._updates
        if skipped:
            counters[SKIPPED] = np.array(skipped, dtype=np.int64)
        toggled = self._trainable() != self._trainable_at_first
        if toggled.any():
            counters[TOGGLED] = toggled.astype(np.uint8)
        state = view_weights(self._network) | self._optimizer.views()
        if self._average:
            state |= self._average.views()
        # Reducers do not know which parameters are frozen, and keep moments for those too.
        frozen = tuple(
            f"{OPTIMIZER}{name}/" for name, p in self._parameters.items() if not p.requires_grad
        )
        for name, array in merge_shards(shares, self._shapes).items():
            if not name.startswith(frozen):
                state[name] = array
        return state | counters

    def load_state(self, state: Mapping[str, Array]) -> str:
        """Restore the weights and optimizer state, and return the weights digest.

        Raises:
            CheckpointError: An array is missing, unknown or has the wrong shape, or a weight is not
                finite. The learner is unchanged.
        """
        if self._is_blank(state):
            self._reset()
            return self.digest()
        if not self.size:  # the state gives the lazy layers their shapes
            self._network = with_weights(self._network, state)
            self._attach()
        entries = {n: a for n, a in state.items() if n not in (LAST_STEP, SKIPPED, TOGGLED)}
        optimizer_state = self._optimizer.checked(entries)
        load_weights(self._network, state)
        self.last_step = int(state.get(LAST_STEP, -1))
        self._updates = self.last_step + 1 - int(state.get(SKIPPED, 0))
        trainable = self._trainable_at_first ^ np.asarray(state.get(TOGGLED, 0), bool)
        self._restore_optimizer(optimizer_state, state, trainable)
        load_weights(self._network, state)
        if self._average:
            self._average.load(state)
        return self.digest()

    def _savepoint(self) -> Callable[[], None]:
        """Like `state` with `load_state`, but nothing leaves the device."""
        weights = [*self._parameters.values(), *self._buffers.tensors()]
        weights += self._average.tensors() if self._average else []
        tensors = [tensor.detach() for tensor in weights if 0 not in tensor.stride()]
        copies = [tensor.clone() for tensor in tensors]
        entries, schedule = self._optimizer.copies()
        counters = self.last_step, self._updates
        trainable = self._trainable()

        def restore() -> None:
            self.last_step, self._updates = counters
            self._restore_optimizer(entries, schedule, trainable)
            torch._foreach_copy_(tensors, copies)

        return restore

    def _restore_optimizer(
        self, entries: Mapping[str, Tensor], state: Mapping[str, Array], trainable: Array
    ) -> None:
        """Rebuild it, which may move the weights."""
        self._set_trainable(self._trainable_at_first)  # the optimizer may choose by this
        self._optimizer.restart(self._updates, state)
        self._set_trainable(trainable)
        self._optimizer.load(entries)

    def digest(self) -> str:
        """Hash the names, dtypes, shapes and bytes of the parameters and buffers."""
        return digest_of({} if self._has_blank_state() else view_weights(self._network))

    def checksum(self) -> Tensor:
        """Return a quick checksum of the same and of their averages; see `WeightChecksum`."""
        if not self.size:
            return torch.zeros((), dtype=torch.float64)
        return self._checksum(self._average.tensors() if self._average else ())

    def _is_blank(self, state: Mapping[str, Array]) -> bool:
        """Return whether a state stands for the initial weights of a network with lazy layers.

        It holds none, so that it is the same for learners that have and have not seen a batch.
        """
        return self._sized_by_data and state.keys() == {LAST_STEP}

    def _has_blank_state(self) -> bool:
        return self._sized_by_data and self.last_step < 0

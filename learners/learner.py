"""The learner actor, which computes gradients and applies aggregated updates.

A learner stores no samples, so it can compute any micro-batch. Initial weights depend only on the
seed, and a gradient only on the weights and the batch. With deterministic kernels, honest learners
therefore produce bitwise identical gradients for a batch. They always apply an update with such
kernels, and so keep identical weights.

This file has the training step. Building, saving and loading are in
`learners.replica.model_replica`, and evaluation is in `learners.replica.validation`.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from itertools import compress
from typing import Any

import numpy as np
import torch
from torch import Tensor

from learners.data.prefetch import PrefetchedBatch
from learners.networks import loss_terms, seeded_rng, size_limit, update_seed
from learners.protocols import DecaysWeights, Model, Optimizer
from learners.reducers.optimizer_shard import merge_shards
from learners.replica.attack_hooks import AttackHooks
from learners.replica.losses import Losses, as_vector
from learners.replica.model_replica import SKIPPED as SKIPPED
from learners.replica.rounding_trial import digest_after_trial
from learners.replica.side_effects import parameters_preserved, require_equal_writes
from learners.replica.step_compiler import StepCompiler
from learners.replica.validation import ValidatingReplica
from learners.runtime.capture import taking_step
from learners.runtime.environment import deterministic_torch, fingerprint
from learners.state.buffers import Buffers
from learners.state.layout import FlatLayout
from learners.state.restrictions import refusal
from learners.state.snapshots import WEIGHTS
from workflow.averaging.blocks import GradientShape
from workflow.data.abilities.model_abilities import supports
from workflow.data.arrays.digests import digest_of
from workflow.data.protocols import LAST_STEP as LAST_STEP
from workflow.data.protocols import Attack
from workflow.data.types import Array, Batch, Gradient, Update
from workflow.errors import ConfigError, DataError
from workflow.monitor.diagnosis import activity
from workflow.system.tracebacks import describe_error

LARGE = 2**24  # values in a gradient, from which freeing memory is worth some time
WRAPPERS = ("gradient", "vote", "basis", "apply")  # of `backward` and `step`


class TorchLearner(ValidatingReplica):
    """Actor that holds a network and its optimizer; see workflow.protocols.Learner.

    Args:
        name: Actor name.
        model: Model plug-in.
        optimizer: Optimizer plug-in.
        seed: Seed of the initial weights.
        attack: Makes this learner Byzantine, for experiments.
        threads: Number of torch threads.
        device: Where to train; by default the GPU, if this process has one.
        gradients_only: The config setting, if any, that limits updates to parameter gradients.
        ema: Decay of a moving average of the parameters, which validation then uses.
        deterministic: Whether the model uses deterministic kernels on a GPU, as it does on the CPU.
        compile: Whether to compile the step.
        alone: Whether the run has no other learner. Only then is the update compiled too, because
            all learners must round it alike.

    Attributes:
        size: Length of a flat gradient (`learners.state.layout`); 0 while lazy layers await data.
        device: The network's device.
        compiler: Runs the model if `compile` is set, and is otherwise None.
        update_compiler: The same for the optimizer.
        last_step: Training step of the last applied update.
        strict: Whether a gradient may use only deterministic kernels.
        all_used: The next update flags no parameter as unused, so `step` need not read the flags.
        reads_losses: Whether `backward` waits for a GPU. Otherwise it returns `Losses`.
        rate_factor: On the learning rate of the next updates; see `learners.cooldown`.
    """

    reads_losses = True
    rate_factor = 1.0

    def __init__(
        self,
        *,
        name: str,
        model: Model,
        optimizer: Optimizer,
        seed: int,
        attack: Attack | None = None,
        threads: int = 1,
        device: str | None = None,
        gradients_only: str = "",
        ema: float | None = None,
        deterministic: bool = True,
        compile: bool = False,
        alone: bool = False,
    ) -> None:
        self.compiler = StepCompiler(name, "step") if compile else None
        self.update_compiler = StepCompiler(name, "update") if compile and alone else None
        self.strict = False
        self.all_used = False
        self._attack = None if attack is None else AttackHooks(attack, seed=seed, learner=name)
        super().__init__(
            name=name,
            model=model,
            optimizer=optimizer,
            seed=seed,
            threads=threads,
            device=device,
            gradients_only=gradients_only,
            ema=ema,
            deterministic=deterministic,
        )

    @staticmethod
    def check(model: Model, optimizer: Optimizer, *, gradients_only: str = "") -> None:
        """Raise ConfigError if the model or optimizer cannot be built. Uses only the CPU."""
        try:
            with size_limit():
                size = TorchLearner(
                    name="check",
                    model=model,
                    optimizer=optimizer,
                    seed=0,
                    device="cpu",
                    gradients_only=gradients_only,
                ).size
        except ConfigError:
            raise
        except Exception as e:  # raised by a plug-in or by torch
            raise ConfigError(
                f"learners.model: {type(model).__name__} cannot be built, or is incompatible with "
                f"learners.optimizer: {describe_error(e)}"
            ) from e
        if size >= LARGE:
            gc.collect()  # the imports of torch.optim leave the network in a reference cycle

    @classmethod
    def works_in_place(cls) -> bool:
        """Return whether training may call `backward` and `step` directly, which saves copies.

        It may not if a subclass overrides one of their wrappers.
        """
        subclasses = [base for base in cls.__mro__ if base not in TorchLearner.__mro__]
        return not any(name in vars(base) for base in subclasses for name in WRAPPERS)

    @property
    def shape(self) -> GradientShape:
        """The layout of a flat gradient."""
        return GradientShape(self.size, self._layout.gradient_size, self._buffer_size)

    @property
    def _buffer_size(self) -> int:
        """The number of values at the end of a flat gradient that are changes of buffers."""
        return self.size - self._layout.buffer_offset

    @property
    def layout(self) -> FlatLayout:
        """Packs the parameters' gradients. Loading a state may replace it."""
        return self._layout

    def parameters(self) -> list[torch.nn.Parameter]:
        """Return the network's parameters, in the order of a flat gradient."""
        return [*self._parameters.values()]

    @property
    def lr(self) -> float | None:
        """The learning rate of the last step that this learner took, if known."""
        return self._optimizer.lr if self.size else None

    # ------------------------------------------------------------ one training step

    @activity.computing()
    def backward(
        self, batch: Batch, out: Tensor | None = None
    ) -> tuple[Mapping[str, float], Tensor]:
        """Compute the flat gradient of a micro-batch, leaving the learner's state unchanged.

        Args:
            batch: Normalised arrays of shape (samples, ...).
            out: A (size,) float32 tensor to write to; by default a new one on `device`.

        Returns:
            The loss terms and the flat gradient, altered by the learner's attack if it has one.

        Raises:
            ConfigError: The forward pass has an effect that other learners would not receive.
            DataError: An array is missing or has the wrong shape.
        """
        terms, flat = self._backward(batch, out)
        if self._attack is not None:
            attacked = self._attack.gradient(flat.cpu().numpy().copy(), batch.step)
            flat.copy_(torch.from_numpy(np.require(attacked, requirements=["C", "W"])))
        return terms, flat

    def step(self, step: int, flat: Tensor) -> None:
        """Apply an aggregated gradient, without checking it.

        Args:
            step: The training step, which sets the learning rate.
            flat: The gradient, (size,) float32. The optimizer may overwrite it.
        """
        layout = self._layout
        flat = flat.to(self.device)
        seed = update_seed(self._seed, step)
        is_compiled = self.compiler is not None and not self.compiler.refusal
        with (
            deterministic_torch(self._threads),
            seeded_rng(seed, self.device),
            taking_step(step, self.update_compiler if is_compiled else None),
        ):
            gradients = self._optimizer_plugin.clip(flat[: layout.gradient_size])
            layout.set_gradients(flat, gradients, all_used=self.all_used)
            self.all_used = False
            self._optimizer.step(step, self.rate_factor)
            layout.clear_gradients()
            if self._buffer_size:
                self._buffers.add(flat[layout.buffer_offset :])
            self._updates += 1
            if self._average:
                self._average.update(self._updates)
        self.last_step = step

    def _backward(self, batch: Batch, out: Tensor | None) -> tuple[Mapping[str, float], Tensor]:
        self.prepare(batch.arrays)
        tensors = self._inputs(batch)
        if self.compiler:
            self.compiler.check_batch(tensors)
        network, layout, buffers = self._network_for(batch.step)
        if out is None:
            out = torch.empty(self.size, dtype=torch.float32, device=self.device)
        # Buffers change only in `step`, by the mean of the changes that are recorded here.
        buffer_changes = out[layout.buffer_offset :] if self.size > layout.buffer_offset else None
        with (
            self._model_kernels(strict=self.strict),
            seeded_rng(batch.seed, self.device),
            buffers.preserved(buffer_changes) as changed,
            taking_step(batch.step, self.compiler),
        ):
            generator = torch.Generator().manual_seed(batch.seed)
            layout.clear_gradients()
            terms = loss_terms(self._model, network, tensors, generator)
            terms["total"].backward()  # type: ignore[no-untyped-call]
            unused = layout.pack(out)
            layout.clear_gradients()

        # Without a tail, no buffer may change. Read those flags with the losses, in one transfer.
        flags = {} if self._has_tail else changed
        vector = as_vector([*terms.values(), *flags.values()], self.device)
        if not (flags or self.reads_losses):
            self._check_side_effects((), unused)
            return Losses([*terms], vector), out
        numbers = vector.tolist()
        self._check_side_effects([*compress(flags, numbers[len(terms) :])], unused)
        return dict(zip(terms, numbers, strict=False)), out

    def _inputs(self, batch: Batch) -> Any:
        """Return a micro-batch as tensors, using any copies that are already on the GPU."""
        arrays = batch.arrays
        if self._attack is not None:
            arrays = self._attack.arrays(arrays)
        copies = None
        if isinstance(batch, PrefetchedBatch) and arrays is batch.arrays:
            arrays, copies = batch.take()
        where = f"batch of step {batch.step}"
        return self._tensors(arrays, where=where, copies=copies, step=batch.step)

    def _network_for(self, step: int) -> tuple[torch.nn.Module, FlatLayout, Buffers]:
        """Return the network to differentiate: the learner's own, unless an attack replaces it."""
        if self._attack is not None:
            network = self._attack.network(self._network, step)
            if network is not self._network:
                layout = FlatLayout(network.parameters(), flags=self._has_tail)
                return network, layout, Buffers(network)
        return self._network, self._layout, self._buffers

    def _check_side_effects(self, changed_buffers: Sequence[str], unused: Sequence[int]) -> None:
        """Raise ConfigError if a forward pass had effects that the flat gradient does not carry.

        Args:
            changed_buffers: The names of buffers that changed although they must not.
            unused: The indices of the parameters that got no gradient.
        """
        if changed_buffers:
            setting = self._gradients_only or "The model's gradients_only"
            raise refusal(setting, f"buffers that change, such as '{changed_buffers[0]}'")
        if unused and self._gradients_only and self._decays_weights():
            name = list(self._parameters)[unused[0]]
            raise refusal(self._gradients_only, f"weight decay with the unused parameter '{name}'")

    def savepoint(self) -> Callable[[], None] | None:
        """Copy the state on its device, and return what restores it.

        Return None if that would take much memory, or if the state may not be all that changes.
        """
        if self._attack or not 0 < self.size < LARGE or not self._optimizer.is_known:
            return None
        return self._savepoint()

    def trying(self, batch: Batch) -> AbstractContextManager[None]:
        """Return the context for a gradient that belongs to no training step."""
        self.prepare(batch.arrays)
        return parameters_preserved(self._network, attributes=True)

    def require_equal_writes(self, batch: Batch, passes: Collection[int]) -> None:
        """See `learners.replica.side_effects.require_equal_writes`."""

        def forward(network: torch.nn.Module, arrays: Mapping[str, Array]) -> object:
            tensors = self._tensors(arrays, where="trial", step=batch.step)
            return loss_terms(self._model, network, tensors, torch.Generator().manual_seed(0))

        with deterministic_torch(self._threads):
            require_equal_writes(self._network, forward, batch.arrays, passes)

    def try_optimizer(self) -> str:
        """See `digest_after_trial`."""
        return digest_after_trial(self._optimizer_plugin, self._parameters, self._threads)

    def _decays_weights(self) -> bool:
        plugin = self._optimizer_plugin
        if supports(plugin, DecaysWeights) and plugin.weight_decay:
            return True
        return any(group.get("weight_decay") for group in self._optimizer.groups)

    # ------------------------------------------------------------ the same step, with arrays

    @activity.computing()
    def gradient(self, batch: Batch, name: str = "") -> tuple[Mapping[str, Any], Gradient]:
        """Compute the gradient of one micro-batch.

        Non-finite data yields a non-finite gradient, which the reducer rejects.

        Args:
            batch: Normalised arrays of shape (samples, ...).
            name: Learner to credit when recomputing its micro-batch.

        Returns:
            Metrics (learner, step, part, rows, loss, norm, finite, digest, busy_s) and a Gradient
            of (size,) float32.

        Raises:
            DataError: An array is missing or has the wrong shape.
        """
        began = time.perf_counter()
        terms, flat = self._backward(batch, None)
        values = hashed = flat.cpu().numpy()
        if self._attack is not None:
            values = self._attack.gradient(values, batch.step)
            if not self._attack.forges:
                hashed = values
        gradient = Gradient(
            learner=name or self.name,
            step=batch.step,
            part=batch.part,
            values=values,
            sample_keys=batch.sample_keys,
            digest=digest_of({"values": hashed}),
            buffers=self._buffer_size,
        )
        metrics = {
            "learner": self.name,
            "step": batch.step,
            "part": batch.part,
            "rows": len(batch.sample_keys),
            "loss": dict(terms),
            "norm": float(np.sqrt(np.square(values, dtype=np.float64).sum())),
            "finite": bool(np.isfinite(values).all()),
            "digest": gradient.digest,
            "busy_s": time.perf_counter() - began,
        }
        return metrics, gradient

    def basis(self) -> Mapping[str, str]:
        """Return the current weights digest and environment fingerprint, for voting."""
        environment = fingerprint(str(self.device), self._threads)
        return {"weights": self.digest(), "environment": environment}

    def vote(self, batch: Batch) -> tuple[Mapping[str, Any], Gradient]:
        """Call `gradient` and add the weights, data and environment digests to its metrics."""
        began = time.perf_counter()
        metrics, gradient = self.gradient(batch)
        data = replace(batch, digest="").digest  # recomputed from the data actually received
        ballot = {**metrics, **self.basis(), "data": data, "busy_s": time.perf_counter() - began}
        return ballot, gradient

    def apply(self, update: Update) -> Mapping[str, Any]:
        """Apply an aggregated update at most once.

        Nothing changes if the update has no values, or if this or a later step was already applied.

        Returns:
            Metrics: learner, step, applied, digest (of the weights), lr and busy_s.

        Raises:
            DataError: The values are non-finite or have the wrong size. The weights are unchanged.
        """
        began = time.perf_counter()
        if update.values is None or update.step <= self.last_step:
            return self._update_metrics(update.step, began, applied=False)
        self.step(update.step, self._checked(update.values, update.step))
        return self._update_metrics(update.step, began, applied=True)

    def take_weights(self, step: int, shares: Sequence[Mapping[str, Array]]) -> Mapping[str, Any]:
        """Load the weight shards that the reducers computed, and return metrics like `apply`.

        The reducers hold the optimizer state; see learners/reducers/optimizer_shard.py.
        """
        began = time.perf_counter()
        if step <= self.last_step:
            return self._update_metrics(step, began, applied=False)
        weights = merge_shards(shares, self._shapes)
        with torch.no_grad():
            for name, parameter in self._parameters.items():
                if parameter.requires_grad:  # reducers do not know which parameters are frozen
                    parameter.copy_(torch.from_numpy(weights[WEIGHTS + name]))
        self._optimizer.load({})
        self._updates += 1
        self.last_step = step
        return self._update_metrics(step, began, applied=True)

    def _update_metrics(self, step: int, began: float, *, applied: bool) -> Mapping[str, Any]:
        return {
            "learner": self.name,
            "step": step,
            "applied": applied,
            "lr": self.lr,
            "digest": self.digest(),
            "busy_s": time.perf_counter() - began,
        }

    def _checked(self, values: Array, step: int) -> Tensor:
        """Convert an update to a tensor; raise DataError if it is mis-sized or non-finite."""
        if not self.size:
            raise DataError(
                f"{self.name} computed no micro-batch before step {step}, so the sizes of its lazy "
                "layers are unknown. Give the layers sizes, or each learner a micro-batch."
            )
        if values.shape != (self.size,):
            raise DataError(
                f"{self.name}: update of step {step} must have {self.size} values, got "
                f"{values.shape}. All learners must have the same model."
            )
        if not np.isfinite(values).all():
            raise DataError(
                f"{self.name}: update of step {step}: {np.count_nonzero(~np.isfinite(values)):,} "
                f"of {self.size:,} values are not finite. Nothing was applied; the reducer must "
                "reject non-finite gradients."
            )
        return torch.from_numpy(np.array(values, dtype=np.float32)).to(self.device)

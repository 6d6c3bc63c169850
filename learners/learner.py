"""The learner actor, which computes gradients and applies aggregated updates.

A learner stores no samples, so it can compute any micro-batch. Initial weights depend only on the
seed, and a gradient only on the weights and the batch. Honest learners therefore produce bitwise
identical gradients for a batch and, as they apply the same updates, keep identical weights.
"""

from __future__ import annotations

import logging
import os
import time
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from learners.environment import deterministic_torch, fingerprint
from learners.inputs import to_tensors
from learners.networks import build_network, eval_mode, on_available_device, seeded_rng, size_limit
from learners.protocols import Model, Optimizer
from learners.reducers.optimizer_shard import merge_shards
from learners.reducers.replica import find_by_digest
from learners.snapshots import (
    OPTIMIZER,
    WEIGHTS,
    OptimizerState,
    copy_weights,
    flat_gradient,
    set_gradient,
    with_weights,
)
from workflow.digests import digest_of
from workflow.errors import ConfigError, DataError
from workflow.protocols import Attack
from workflow.types import Array, Batch, Gradient, Update

log = logging.getLogger(__name__)

EVALUATION_ROWS = 32  # rows evaluated at once: bounds the memory
LAST_STEP = "optimizer/last_step"  # state key: training step of the last applied update


class TorchLearner:
    """Actor that holds a network and its optimizer; see workflow.protocols.Learner.

    Args:
        name: Actor name.
        model: Model plug-in.
        optimizer: Optimizer plug-in.
        seed: Seed of the initial weights.
        attack: Makes this learner Byzantine, for experiments.
        threads: Number of torch threads.
    """

    def __init__(
        self,
        *,
        name: str,
        model: Model,
        optimizer: Optimizer,
        seed: int,
        attack: Attack | None = None,
        threads: int = 1,
    ) -> None:
        self.name = name
        self._model = model
        self._clip = optimizer.clip
        self._attack = attack
        self._attack_seed = [seed, zlib.crc32(name.encode())]
        self._threads = threads
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # deterministic cuBLAS
        with deterministic_torch(self._threads):
            self._network = build_network(model, seed)
            self._parameters = dict(self._network.named_parameters())
            self._optimizer = OptimizerState(optimizer, self._parameters)
        self._device = next(iter(self._parameters.values())).device
        self._shapes = {WEIGHTS + name: tuple(p.shape) for name, p in self._parameters.items()}
        self.size = sum(p.numel() for p in self._parameters.values())
        self.last_step = -1

    @staticmethod
    def check(model: Model, optimizer: Optimizer) -> None:
        """Raise ConfigError if the model or optimizer cannot be built. Called before a run."""
        try:
            with size_limit():
                optimizer.build(
                    dict(build_network(on_available_device(model), 0).named_parameters())
                )
        except ConfigError:
            raise
        except Exception as e:  # raised by a plug-in or by torch
            raise ConfigError(
                f"learners.model: {type(model).__name__} cannot be built, or is incompatible with "
                f"{type(optimizer).__name__}: {type(e).__name__}: {e}"
            ) from e

    # ------------------------------------------------------------ one training step

    def gradient(self, batch: Batch, name: str = "") -> tuple[Mapping[str, Any], Gradient]:
        """Compute the gradient of one micro-batch deterministically.

        Non-finite data yields a non-finite gradient, which the reducer rejects.

        Args:
            batch: Normalised arrays of shape (rows, ...).
            name: Learner to credit when recomputing its micro-batch.

        Returns:
            Metadata (learner, step, part, rows, loss, norm, finite, digest, busy_s) and a Gradient
            of (d,) float32.

        Raises:
            DataError: An array is missing or has the wrong shape.
        """
        begin = time.perf_counter()
        read, network = self._attacked_inputs(batch)
        arrays = self._tensors(read, where=f"batch of step {batch.step}")
        with deterministic_torch(self._threads), seeded_rng(batch.seed, self._device):
            generator = torch.Generator().manual_seed(batch.seed)
            network.zero_grad(set_to_none=True)
            terms = self._model.losses(network, arrays, generator)
            terms["total"].backward()  # type: ignore[no-untyped-call]
            values = flat_gradient(network.parameters())
            network.zero_grad(set_to_none=True)
        told = values
        if self._attack is not None:
            rng = np.random.default_rng(np.random.SeedSequence([*self._attack_seed, batch.step]))
            lie = self._attack(values, step=batch.step, rng=rng)
            values = np.asarray(lie, dtype=np.float32)
        if not getattr(self._attack, "forges", False):
            told = values
        offer = Gradient(
            learner=name or self.name,
            step=batch.step,
            part=batch.part,
            values=values,
            rows=batch.rows,
            digest=digest_of({"values": told}),
        )
        receipt = {
            "learner": self.name,
            "step": batch.step,
            "part": batch.part,
            "rows": len(batch.rows),
            "loss": {term: float(value.detach()) for term, value in terms.items()},
            "norm": float(np.sqrt(np.square(values, dtype=np.float64).sum())),
            "finite": bool(np.isfinite(values).all()),
            "digest": offer.digest,
            "busy_s": time.perf_counter() - begin,
        }
        return receipt, offer

    def _attacked_inputs(self, batch: Batch) -> tuple[Mapping[str, Array], torch.nn.Module]:
        """Return the arrays and network for a gradient, after any attack has altered them."""
        misread = getattr(self._attack, "misread", None)
        weights = getattr(self._attack, "weights", None)
        arrays, network = batch.arrays, self._network
        if misread is not None:
            arrays = misread(arrays)
        if weights is not None:
            network = with_weights(network, weights(copy_weights(network), step=batch.step))
        return arrays, network

    def basis(self) -> Mapping[str, str]:
        """Return the current weights digest and environment fingerprint, for voting."""
        environment = fingerprint(str(self._device), self._threads)
        return {"weights": self.digest(), "environment": environment}

    def vote(self, batch: Batch) -> tuple[Mapping[str, Any], Gradient]:
        """Call `gradient` and add the weights, data and environment digests to its metadata."""
        begin = time.perf_counter()
        receipt, offer = self.gradient(batch)
        data = replace(batch, digest="").digest  # recomputed from the data actually received
        return {
            **receipt,
            **self.basis(),
            "data": data,
            "busy_s": time.perf_counter() - begin,
        }, offer

    def apply(self, update: Update | Sequence[Update], digest: str = "") -> Mapping[str, Any]:
        """Apply an aggregated update at most once.

        Nothing changes if the update has no values, or if this or a later step was already applied.

        Args:
            update: An update, or candidates from untrusted reducer replicas.
            digest: Selects the first candidate with this digest.

        Returns:
            Metadata: learner, step, applied, digest (of the weights) and busy_s.

        Raises:
            DataError: The values are non-finite or have the wrong size, or no candidate matches.
                The weights are unchanged.
        """
        begin = time.perf_counter()
        if not isinstance(update, Update):
            update = find_by_digest(update, digest)
        fresh = update.values is not None and update.step > self.last_step
        if update.values is not None and fresh:
            values = self._checked(update.values, update.step)
            with deterministic_torch(self._threads):
                set_gradient(self._parameters.values(), self._clip(values))
                self._optimizer.step(update.step)
                self._network.zero_grad(set_to_none=True)
            self.last_step = update.step
        return self._applied(update.step, fresh, begin)

    def take_weights(self, step: int, shares: Sequence[Mapping[str, Array]]) -> Mapping[str, Any]:
        """Load the weight shards that the reducers computed, and return metadata like `apply`.

        The reducers hold the optimizer state; see learners/reducers/optimizer_shard.py.
        """
        begin = time.perf_counter()
        fresh = step > self.last_step
        if fresh:
            weights = merge_shards(shares, self._shapes)
            with torch.no_grad():
                for name, parameter in self._parameters.items():
                    if not parameter.requires_grad:
                        continue  # reducers do not know which parameters are frozen
                    parameter.copy_(torch.from_numpy(weights[WEIGHTS + name]))
            self._optimizer.load({})
            self.last_step = step
        return self._applied(step, fresh, begin)

    def _applied(self, step: int, fresh: bool, begin: float) -> Mapping[str, Any]:
        return {
            "learner": self.name,
            "step": step,
            "applied": fresh,
            "digest": self.digest(),
            "busy_s": time.perf_counter() - begin,
        }

    # ------------------------------------------------------------ evaluation and state

    def evaluate(
        self, arrays: Mapping[str, Array], state: Mapping[str, Array] | None = None
    ) -> Mapping[str, float]:
        """Return the loss terms averaged over rows, without random draws.

        Args:
            arrays: Normalised arrays of shape (rows, ...).
            state: Weights to evaluate instead of the learner's own, which are left unchanged.
        """
        tensors = self._tensors(arrays, where="evaluation")
        network = self._network if state is None else with_weights(self._network, state)
        rows = len(next(iter(tensors.values())))
        sums: dict[str, float] = {}
        with deterministic_torch(self._threads), torch.no_grad(), eval_mode(network):
            for first in range(0, rows, EVALUATION_ROWS):
                part = {n: t[first : first + EVALUATION_ROWS] for n, t in tensors.items()}
                count = min(EVALUATION_ROWS, rows - first)
                for term, value in self._model.losses(network, part, None).items():
                    sums[term] = sums.get(term, 0.0) + count * float(value)
        return {term: value / rows for term, value in sums.items()}

    def evaluate_windows(
        self,
        windows: Mapping[str, Mapping[str, Array]],
        state: Mapping[str, Array] | None = None,
    ) -> Mapping[str, Any]:
        """Evaluate each window; return `losses` and `rows` by window, and `busy_s`."""
        begin = time.perf_counter()
        losses = {name: self.evaluate(arrays, state) for name, arrays in windows.items()}
        rows = {name: len(next(iter(arrays.values()))) for name, arrays in windows.items()}
        return {"losses": losses, "rows": rows, "busy_s": time.perf_counter() - begin}

    def imagine(self, arrays: Mapping[str, Array]) -> Mapping[str, Any]:
        """Generate preview particle clouds from normalised arrays (rows, ...).

        Returns:
            `clouds`, normalised, (rows, points, features); `array`, the name of the array they
            model; and `way`, how they were generated. If the model cannot generate clouds, only
            `way` is present and gives the reason.
        """
        try:
            return self._imagined(self._tensors(arrays, where="model preview"))
        except Exception as e:  # a failure in model code should only cost the preview
            log.warning("%s could not generate preview particles: %r", self.name, e)
            return {"way": f"{type(self._model).__name__} failed to generate particles ({e!r})"}

    def _imagined(self, tensors: Mapping[str, Tensor]) -> Mapping[str, Any]:
        model: Any = self._model
        with deterministic_torch(self._threads), torch.no_grad(), eval_mode(self._network):
            if hasattr(model, "draw"):
                generator = torch.Generator().manual_seed(0)
                clouds = model.draw(self._network, tensors, clouds=1, generator=generator)[:, 0]
                way = "from radiation alone"
            elif hasattr(model, "reconstruct"):
                clouds, way = model.reconstruct(self._network, tensors), "from latents"
            else:
                return {"way": f"{type(model).__name__} does not generate particles"}
        return {"clouds": clouds.cpu().numpy(), "array": model.cloud, "way": way}

    def state(self, shares: Sequence[Mapping[str, Array]] = ()) -> Mapping[str, Array]:
        """Copy the weights ("weights/<name>") and optimizer state ("optimizer/<...>").

        Args:
            shares: State shards to merge in when the reducers hold the optimizer state.
        """
        last = {LAST_STEP: np.array(self.last_step, dtype=np.int64)}
        own = copy_weights(self._network) | self._optimizer.arrays()
        frozen = tuple(
            f"{OPTIMIZER}{n}/" for n, p in self._parameters.items() if not p.requires_grad
        )  # reducers keep moments for frozen parameters too
        theirs = merge_shards(shares, self._shapes)
        return own | {n: a for n, a in theirs.items() if not n.startswith(frozen)} | last

    def load_state(self, state: Mapping[str, Array]) -> str:
        """Restore the weights and optimizer state, and return the weights digest.

        Raises:
            CheckpointError: An array is missing, unknown, non-finite or has the wrong shape. The
                learner is unchanged.
        """
        network = with_weights(self._network, state)
        loaded = self._optimizer.checked({k: v for k, v in state.items() if k != LAST_STEP})
        last_step = int(state[LAST_STEP]) if LAST_STEP in state else -1
        self._network.load_state_dict(network.state_dict())
        self._optimizer.load(loaded)
        self.last_step = last_step
        return self.digest()

    def digest(self) -> str:
        """Hash the names, dtypes, shapes and bytes of the weights."""
        return digest_of(copy_weights(self._network))

    # ------------------------------------------------------------ checks

    def _tensors(self, arrays: Mapping[str, Array], *, where: str) -> dict[str, Tensor]:
        """Return the model's input tensors; raise DataError if an array is invalid."""
        needs, where = self._model.needs(), f"{self.name}, {where}"
        return to_tensors(arrays, needs, where=where, device=self._device)

    def _checked(self, values: Array, step: int) -> Tensor:
        """Convert an update to a tensor; raise DataError if it is mis-sized or non-finite."""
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
        return torch.from_numpy(np.array(values, dtype=np.float32)).to(self._device)

"""A learner: weights and optimizer, one gradient per batch, one step per update.

It holds no samples, so any learner can take any part. The first weights depend on the seed alone
and a gradient on weights and batch alone, so honest learners agree bit for bit: in their gradients
of the same batch, and, since all apply the same updates, in their weights.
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
LAST_STEP = "optimizer/last_step"  # in the state: the training step of the last applied update


class TorchLearner:
    """Node of the run graph; see workflow.protocols.Learner."""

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
        self._lie_seed = [seed, zlib.crc32(name.encode())]
        self._threads = threads
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # CUDA: the same bits each time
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
        """ConfigError for what no learner could be made of; said before a run starts."""
        try:
            with size_limit():
                optimizer.build(
                    dict(build_network(on_available_device(model), 0).named_parameters())
                )
        except ConfigError:
            raise
        except Exception as e:  # of a plug-in, or of torch
            raise ConfigError(
                f"learners.model: {type(model).__name__} cannot be built, or not with "
                f"{type(optimizer).__name__}: {type(e).__name__}: {e}"
            ) from e

    # ------------------------------------------------------------ one training step

    def gradient(self, batch: Batch, name: str = "") -> tuple[Mapping[str, Any], Gradient]:
        """(receipt, offer) for one batch; the same bits whoever computes it.

        With the `name` of another learner the offer is made in its place.
        The receipt has learner, step, part, rows, loss terms, norm, finite and digest of the
        offer, and busy_s. Non-finite data gives a non-finite offer, which the reducer sets aside;
        arrays of a wrong name or shape are a DataError.
        """
        begin = time.perf_counter()
        read, network = self._as_a_liar(batch)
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
            rng = np.random.default_rng(np.random.SeedSequence([*self._lie_seed, batch.step]))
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

    def _as_a_liar(self, batch: Batch) -> tuple[Mapping[str, Array], torch.nn.Module]:
        """Arrays and network that a gradient is computed from; an attack may have its own."""
        misread = getattr(self._attack, "misread", None)
        weights = getattr(self._attack, "weights", None)
        arrays, network = batch.arrays, self._network
        if misread is not None:
            arrays = misread(arrays)
        if weights is not None:
            network = with_weights(network, weights(copy_weights(network), step=batch.step))
        return arrays, network

    def basis(self) -> Mapping[str, str]:
        """What a vote is made with now: the digest of the weights, and the environment."""
        environment = fingerprint(str(self._device), self._threads)
        return {"weights": self.digest(), "environment": environment}

    def vote(self, batch: Batch) -> tuple[Mapping[str, Any], Gradient]:
        """`gradient`, and in the receipt what it was made from: weights, data and environment."""
        begin = time.perf_counter()
        receipt, offer = self.gradient(batch)
        data = replace(batch, digest="").digest  # of what came, not of what was sent
        return {
            **receipt,
            **self.basis(),
            "data": data,
            "busy_s": time.perf_counter() - begin,
        }, offer

    def apply(self, update: Update | Sequence[Update], digest: str = "") -> Mapping[str, Any]:
        """Take one update; returns step, applied, digest of the weights and busy_s.

        With a digest, the first of several that has it: who made them need not be believed.

        Nothing changes when its values are None, or when this step (or a later one) was applied
        before: an update that is sent again is applied once. Non-finite values and values of
        another size are a DataError, and nothing changes.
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
        """Go on with weights that reducers made of an update, each a share; returns as `apply`.

        They have the optimizer's state, too; see learners/reducers/optimizer_shard.py.
        """
        begin = time.perf_counter()
        fresh = step > self.last_step
        if fresh:
            weights = merge_shards(shares, self._shapes)
            with torch.no_grad():
                for name, parameter in self._parameters.items():
                    if not parameter.requires_grad:
                        continue  # frozen here, which reducers do not know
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

    # ------------------------------------------------------------ what it has learnt

    def evaluate(
        self, arrays: Mapping[str, Array], state: Mapping[str, Array] | None = None
    ) -> Mapping[str, float]:
        """Loss terms, mean over rows, on normalised arrays (rows, ...); without random draws.

        With the learner's own weights, or with those of a `state` (its own stay as they are).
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
        """`evaluate` for each of several windows: `losses` and `rows` by window, and `busy_s`."""
        begin = time.perf_counter()
        losses = {name: self.evaluate(arrays, state) for name, arrays in windows.items()}
        rows = {name: len(next(iter(arrays.values()))) for name, arrays in windows.items()}
        return {"losses": losses, "rows": rows, "busy_s": time.perf_counter() - begin}

    def imagine(self, arrays: Mapping[str, Array]) -> Mapping[str, Any]:
        """Clouds of particles as the model has them, for normalised arrays (rows, ...).

        `clouds` (rows, points, features), normalised; `array`, the one that they stand for; and
        `way`, what they were made from. Only `way`, which says so, where the model has none.
        """
        try:
            return self._imagined(self._tensors(arrays, where="a look at what it has learnt"))
        except Exception as e:  # of a model's own code: only a picture is missing
            log.warning("%s has no particles to show: %r", self.name, e)
            return {"way": f"{type(self._model).__name__} failed to make particles ({e!r})"}

    def _imagined(self, tensors: Mapping[str, Tensor]) -> Mapping[str, Any]:
        model: Any = self._model
        with deterministic_torch(self._threads), torch.no_grad(), eval_mode(self._network):
            if hasattr(model, "draw"):
                generator = torch.Generator().manual_seed(0)
                clouds = model.draw(self._network, tensors, clouds=1, generator=generator)[:, 0]
                way = "from light alone"
            elif hasattr(model, "reconstruct"):
                clouds, way = model.reconstruct(self._network, tensors), "from latents"
            else:
                return {"way": f"{type(model).__name__} makes no particles"}
        return {"clouds": clouds.cpu().numpy(), "array": model.cloud, "way": way}

    def state(self, shares: Sequence[Mapping[str, Array]] = ()) -> Mapping[str, Array]:
        """Copies of the weights ("weights/<name>") and of the optimizer ("optimizer/<...>").

        `shares`: where reducers have the optimizer's state, theirs.
        """
        last = {LAST_STEP: np.array(self.last_step, dtype=np.int64)}
        own = copy_weights(self._network) | self._optimizer.arrays()
        frozen = tuple(
            f"{OPTIMIZER}{n}/" for n, p in self._parameters.items() if not p.requires_grad
        )  # of which reducers keep moments, too
        theirs = merge_shards(shares, self._shapes)
        return own | {n: a for n, a in theirs.items() if not n.startswith(frozen)} | last

    def load_state(self, state: Mapping[str, Array]) -> str:
        """Go on from a state as if it were one's own; returns the weights' digest.

        A missing, unknown, misshapen or non-finite array is a CheckpointError, and nothing changes.
        """
        network = with_weights(self._network, state)
        loaded = self._optimizer.checked({k: v for k, v in state.items() if k != LAST_STEP})
        last_step = int(state[LAST_STEP]) if LAST_STEP in state else -1
        self._network.load_state_dict(network.state_dict())
        self._optimizer.load(loaded)
        self.last_step = last_step
        return self.digest()

    def digest(self) -> str:
        """Over name, dtype, shape and bytes of the weights."""
        return digest_of(copy_weights(self._network))

    # ------------------------------------------------------------ checks

    def _tensors(self, arrays: Mapping[str, Array], *, where: str) -> dict[str, Tensor]:
        """The arrays that the model needs; DataError if unfit."""
        needs, where = self._model.needs(), f"{self.name}, {where}"
        return to_tensors(arrays, needs, where=where, device=self._device)

    def _checked(self, values: Array, step: int) -> Tensor:
        """The values of an update as a tensor; DataError when they do not fit."""
        if values.shape != (self.size,):
            raise DataError(
                f"{self.name}: update of step {step}: wanted {self.size} values, got "
                f"{values.shape}. All learners must have the same model."
            )
        if not np.isfinite(values).all():
            raise DataError(
                f"{self.name}: update of step {step}: wanted finite values, got "
                f"{np.count_nonzero(~np.isfinite(values)):,} of {self.size:,} that are not. "
                "Nothing was applied; the reducer must set such offers aside."
            )
        return torch.from_numpy(np.array(values, dtype=np.float32)).to(self._device)

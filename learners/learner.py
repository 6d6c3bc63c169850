"""The learner actor, which computes gradients and applies aggregated updates.

A learner stores no samples, so it can compute any micro-batch. Initial weights depend only on the
seed, and a gradient only on the weights and the batch. With deterministic kernels, honest learners
therefore produce bitwise identical gradients for a batch. They always apply an update with such
kernels, and so keep identical weights.
"""

from __future__ import annotations

import gc
import logging
import os
import time
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from learners.environment import deterministic_torch, fingerprint, torch_threads
from learners.inputs import collated, field_names, to_tensors
from learners.networks import (
    build_network,
    eval_mode,
    infer,
    loss_terms,
    on_cpu,
    read_numbers,
    seeded_rng,
    size_limit,
    wants_gpu,
)
from learners.prefetch import DeviceCopy, PrefetchedBatch
from learners.pretrained import load_pretrained
from learners.protocols import Model, Optimizer
from learners.reducers.optimizer_shard import merge_shards
from learners.reducers.replica import find_by_digest
from learners.state.average import WeightAverage
from learners.state.buffers import Buffers
from learners.state.layout import FlatLayout
from learners.state.restrictions import check_gradients_only, refusal
from learners.state.snapshots import (
    OPTIMIZER,
    WEIGHTS,
    OptimizerState,
    copy_weights,
    lazy_weights,
    load_weights,
    view_weights,
    with_weights,
)
from workflow import ragged
from workflow.averaging.blocks import GradientShape
from workflow.diagnosis import activity
from workflow.digests import digest_of
from workflow.errors import ConfigError, DataError
from workflow.protocols import Attack
from workflow.scores import EVALUATION_SAMPLES
from workflow.state.checkpoint import inference_weights
from workflow.types import Array, Batch, Gradient, Update
from workflow.utils.tracebacks import describe_error

log = logging.getLogger(__name__)

LARGE = 2**24  # values in a gradient, from which freeing memory is worth some time
LAST_STEP = "optimizer/last_step"  # state key: training step of the last applied update
SKIPPED = "optimizer/skipped"  # state key: earlier steps without an update, if there were any
WRAPPERS = ("gradient", "vote", "basis", "apply")  # of `backward` and `step`


class TorchLearner:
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

    Attributes:
        size: Length of a flat gradient (`learners.state.layout`); 0 while lazy layers await data.
        device: The network's device.
        last_step: Training step of the last applied update.
        strict: Whether a gradient may use only deterministic kernels.
        all_used: The next update flags no parameter as unused, so `step` need not read the flags.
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
        device: str | None = None,
        gradients_only: str = "",
        ema: float | None = None,
        deterministic: bool = True,
    ) -> None:
        self.name, self._ema, self._deterministic = name, ema, deterministic
        self.strict = self.all_used = False
        self._model = on_cpu(model) if device == "cpu" else model
        self._plugin, self._seed, self._gradients_only = optimizer, seed, gradients_only
        self._has_tail = not (gradients_only or getattr(model, "gradients_only", False))
        self._attack = attack
        self._attack_seed = [seed, zlib.crc32(name.encode())]
        self._threads = threads
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # deterministic cuBLAS
        self._placement = device or ("cuda" if wants_gpu(model) else None)
        self._reset()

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
        """Return whether training may call `backward` and `step` directly, which saves copies."""
        own = [base for base in cls.__mro__ if base not in TorchLearner.__mro__]
        return not any(name in vars(base) for base in own for name in WRAPPERS)

    # ------------------------------------------------------------ construction

    def _reset(self) -> None:
        """Return to the state before the first step."""
        self._network = self._build()
        self._average: WeightAverage | None = None
        self.device = next(self._network.parameters()).device
        self.size, self.last_step, self._updates = 0, -1, 0
        shapes: Mapping[str, Any] = self._model.needs()
        known = all(shape is not None and None not in shape for shape in shapes.values())
        if not lazy_weights(self._network):
            self._attach()
        elif known and not ragged.collates(self._model):
            self.prepare({name: np.zeros((1, *shape)) for name, shape in shapes.items()})
        else:  # report a wrong optimizer now
            stand_ins = {
                n: torch.nn.Parameter(torch.ones(1, 1)) for n, _ in self._network.named_parameters()
            }
            self._plugin.build(stand_ins)
        self._deferred = not self.size

    def _build(self) -> torch.nn.Module:
        with deterministic_torch(self._threads):
            network = build_network(self._model, self._seed)
        if source := getattr(self._model, "init_from", None):
            load_pretrained(network, str(source))
        return network.to(self._placement) if self._placement else network

    def prepare(self, arrays: Mapping[str, Array]) -> None:
        """Initialise any lazy layers from the shapes of a batch, so that `size` is known."""
        if not self.size:
            self._materialise(self._network, arrays)
            self._attach()

    def _materialise(self, network: torch.nn.Module, arrays: Mapping[str, Array]) -> None:
        tensors = self._tensors(arrays, where="lazy layers")
        if not ragged.is_ragged(arrays):
            tensors = {name: t.new_ones(2, *t.shape[1:]) for name, t in tensors.items()}
        with (
            deterministic_torch(self._threads),
            seeded_rng(self._seed, self.device),
            eval_mode(network),
        ):
            loss_terms(self._model, network, tensors)
        if left := lazy_weights(network):
            raise ConfigError(
                f"learners.model: the lazy weight '{left[0]}' is not used in evaluation, so its "
                "shape is unknown. Give the layer a size, or remove it."
            )

    def _attach(self) -> None:
        """Create everything that depends on the shapes of the weights."""
        self._parameters = dict(self._network.named_parameters())
        if self._gradients_only:
            check_gradients_only(self._gradients_only, self._network, self._plugin)
        self._optimizer = OptimizerState(self._plugin, self._parameters)
        self._buffers = Buffers(self._network)
        self._average = WeightAverage(self._parameters, self._ema) if self._ema else None
        self._layout = FlatLayout(
            self._parameters.values(),
            flags=self._has_tail,
            buffer_size=self._buffers.size if self._has_tail else 0,
        )
        self._shapes = {WEIGHTS + name: tuple(p.shape) for name, p in self._parameters.items()}
        self.size = self._layout.size

    # ------------------------------------------------------------ one training step

    @activity.computing()
    def backward(self, batch: Batch, out: Tensor | None = None) -> tuple[dict[str, float], Tensor]:
        """Compute the flat gradient of a micro-batch, leaving the learner's state unchanged.

        Args:
            batch: Normalised arrays of shape (rows, ...).
            out: A (size,) float32 tensor to write to; by default a new one on `device`.

        Returns:
            The loss terms and the flat gradient, altered by the learner's attack if it has one.
        """
        terms, flat = self._backward(batch, out)
        if self._attack is not None:
            attacked = self._attacked(flat.cpu().numpy().copy(), batch.step)
            flat.copy_(torch.from_numpy(np.require(attacked, requirements=["C", "W"])))
        return terms, flat

    def step(self, step: int, flat: Tensor) -> None:
        """Apply an averaged flat gradient (size,) unchecked. The optimizer may overwrite it."""
        layout, flat = self._layout, flat.to(self.device)
        with deterministic_torch(self._threads):
            gradients = self._plugin.clip(flat[: layout.gradient_size])
            layout.set_gradients(flat, gradients, all_used=self.all_used)
            self.all_used = False
            self._optimizer.step(step)
            layout.clear_gradients()
            if layout.size > layout.buffer_offset:
                self._buffers.add(flat[layout.buffer_offset :])
            self._updates += 1
            if self._average:
                self._average.update(self._updates)
        self.last_step = step

    @property
    def shape(self) -> GradientShape:
        """The layout of a flat gradient."""
        layout = self._layout
        return GradientShape(self.size, layout.gradient_size, self.size - layout.buffer_offset)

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

    def _backward(self, batch: Batch, out: Tensor | None) -> tuple[dict[str, float], Tensor]:
        self.prepare(batch.arrays)
        read, network = self._attacked_inputs(batch)
        copies = batch.copies if isinstance(batch, PrefetchedBatch) and read is batch.arrays else {}
        arrays = self._tensors(read, where=f"batch of step {batch.step}", copies=copies)
        layout, buffers = self._layout, self._buffers
        if network is not self._network:
            layout = FlatLayout(network.parameters(), flags=self._has_tail)
            buffers = Buffers(network)
        if out is None:
            out = torch.empty(self.size, dtype=torch.float32, device=self.device)
        tail = out[layout.buffer_offset :] if self.size > layout.buffer_offset else None
        versions = [p._version for p in self._parameters.values()]
        with (
            self._model_kernels(strict=self.strict),
            seeded_rng(batch.seed, self.device),
            buffers.preserved(tail) as changed,
        ):
            generator = torch.Generator().manual_seed(batch.seed)
            layout.clear_gradients()
            terms = loss_terms(self._model, network, arrays, generator)
            terms["total"].backward()  # type: ignore[no-untyped-call]
            unused = layout.pack(out)
            layout.clear_gradients()
        watched = {} if self._has_tail else changed
        values = read_numbers([*terms.values(), *watched.values()])
        names = [name for name, flag in zip(watched, values[len(terms) :], strict=True) if flag]
        self._check_synchronised(versions, names, unused)
        return dict(zip(terms, values, strict=False)), out

    def _model_kernels(self, *, strict: bool = False) -> AbstractContextManager[None]:
        """Return the settings under which the model computes."""
        if self._deterministic or strict or self.device.type != "cuda":
            return deterministic_torch(self._threads, strict=strict)
        return torch_threads(self._threads)

    def _check_synchronised(
        self, versions: list[int], changed: list[str], unused: list[int]
    ) -> None:
        """Raise ConfigError if a forward pass had effects that the flat gradient does not carry."""
        for (name, parameter), version in zip(self._parameters.items(), versions, strict=True):
            if parameter._version != version and self.last_step < 0:
                log.warning(
                    "learners.model: forward changes the parameter '%s' in place. If the change "
                    "depends on the data, the learners will diverge and the run will fail.",
                    name,
                )
        if changed:
            setting = self._gradients_only or "The model's gradients_only"
            raise refusal(setting, f"buffers that change, such as '{changed[0]}'")
        if unused and self._gradients_only:
            decays = [group.get("weight_decay") for group in self._optimizer.groups]
            if any(decays) or getattr(self._plugin, "weight_decay", None):
                what = f"weight decay with the unused parameter '{[*self._parameters][unused[0]]}'"
                raise refusal(self._gradients_only, what)

    def _attacked(self, values: Array, step: int) -> Array:
        if self._attack is None:
            return values
        rng = np.random.default_rng(np.random.SeedSequence([*self._attack_seed, step]))
        return np.asarray(self._attack(values, step=step, rng=rng), dtype=np.float32)

    @activity.computing()
    def gradient(self, batch: Batch, name: str = "") -> tuple[Mapping[str, Any], Gradient]:
        """Compute the gradient of one micro-batch.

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
        terms, flat = self._backward(batch, None)
        told = flat.cpu().numpy()
        values = self._attacked(told, batch.step)
        if not getattr(self._attack, "forges", False):
            told = values
        offer = Gradient(
            learner=name or self.name,
            step=batch.step,
            part=batch.part,
            values=values,
            rows=batch.rows,
            digest=digest_of({"values": told}),
            buffers=self.size - self._layout.buffer_offset,
        )
        receipt = {
            "learner": self.name,
            "step": batch.step,
            "part": batch.part,
            "rows": len(batch.rows),
            "loss": terms,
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
        environment = fingerprint(str(self.device), self._threads)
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
            Metadata: learner, step, applied, digest (of the weights), lr and busy_s.

        Raises:
            DataError: The values are non-finite or have the wrong size, or no candidate matches.
                The weights are unchanged.
        """
        begin = time.perf_counter()
        if not isinstance(update, Update):
            update = find_by_digest(update, digest)
        fresh = update.values is not None and update.step > self.last_step
        if update.values is not None and fresh:
            self.step(update.step, self._checked(update.values, update.step))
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
            self._updates += 1
            self.last_step = step
        return self._applied(step, fresh, begin)

    def _applied(self, step: int, fresh: bool, begin: float) -> Mapping[str, Any]:
        return {
            "learner": self.name,
            "step": step,
            "applied": fresh,
            "lr": self.lr,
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
        parts = self._evaluation_parts(arrays)
        self.prepare(arrays)
        if state is not None and self._is_blank(state):
            self._materialise(network := self._build(), arrays)
        else:
            weights = None if state is None else inference_weights(state)
            network = self._network if weights is None else with_weights(self._network, weights)
        rows = sum(count for count, _ in parts)
        sums: dict[str, float] = {}
        with self._evaluating(network):
            for count, part in parts:
                for term, value in infer(partial(loss_terms, self._model, network, part)).items():
                    sums[term] = sums.get(term, 0.0) + count * value.item()
        return {term: value / rows for term, value in sums.items()}

    def _evaluation_parts(self, arrays: Mapping[str, Array]) -> list[tuple[int, Any]]:
        """Return the number of rows and the model's input for each `EVALUATION_SAMPLES` rows."""
        size = EVALUATION_SAMPLES
        if ragged.is_ragged(arrays):
            rows = ragged.split(arrays)
            parts = [rows[first : first + size] for first in range(0, len(rows), size)]
            return [(len(p), self._tensors(ragged.join(p), where="evaluation")) for p in parts]
        tensors = self._tensors(arrays, where="evaluation")
        count = ragged.count_rows({name: arrays[name] for name in tensors if name in arrays})
        return [
            (min(size, count - first), {n: t[first : first + size] for n, t in tensors.items()})
            for first in range(0, count, size)
        ]

    def predict(self, arrays: Mapping[str, Array]) -> dict[str, Array]:
        """Return normalised predictions (rows, ...) by name, or {} if the model makes none."""
        predict = getattr(self._model, "predict", None)
        if predict is None:
            return {}
        self.prepare(arrays)
        inputs = getattr(self._model, "inputs", self._model.needs())
        needs = {n: shape for n, shape in self._model.needs().items() if n in arrays or n in inputs}
        where, masked = f"{self.name}, prediction", field_names(self._model)
        tensors = to_tensors(arrays, needs, where=where, device=self.device, masked=masked)
        with self._evaluating(self._network):
            outputs = infer(partial(predict, self._network, tensors))
            return {name: t.detach().float().cpu().numpy().copy() for name, t in outputs.items()}

    @contextmanager
    def _evaluating(self, network: torch.nn.Module) -> Iterator[None]:
        with (
            self._model_kernels(),
            seeded_rng(self._seed, self.device),
            eval_mode(network),
            Buffers(network).preserved(),
            self._average.applied()
            if self._average and network is self._network
            else nullcontext(),
        ):
            yield

    def evaluate_windows(
        self,
        windows: Mapping[str, Mapping[str, Array]],
        state: Mapping[str, Array] | None = None,
    ) -> Mapping[str, Any]:
        """Evaluate each window; return `losses` and `rows` by window, and `busy_s`."""
        begin = time.perf_counter()
        losses, rows = {}, {}
        for name, arrays in windows.items():  # large ones are gathered on each access
            losses[name] = self.evaluate(arrays, state)
            rows[name] = ragged.count_rows(arrays)
        return {"losses": losses, "rows": rows, "busy_s": time.perf_counter() - begin}

    def imagine(self, arrays: Mapping[str, Array]) -> Mapping[str, Any]:
        """Generate preview particle clouds from normalised arrays (rows, ...).

        Returns:
            `clouds`, normalised, (rows, points, features); `array`, the name of the array they
            model; and `way`, how they were generated. If the model cannot generate clouds, only
            `way` is present and gives the reason.
        """
        try:
            self.prepare(arrays)
            return self._imagined(self._tensors(arrays, where="model preview"))
        except Exception as e:  # a failure in model code should only cost the preview
            log.warning("%s could not generate preview particles: %r", self.name, e)
            return {"way": f"{type(self._model).__name__} failed to generate particles ({e!r})"}

    def _imagined(self, tensors: Mapping[str, Tensor]) -> Mapping[str, Any]:
        model: Any = self._model
        with self._evaluating(self._network), torch.no_grad():
            if hasattr(model, "draw"):
                generator = torch.Generator().manual_seed(0)
                blind = {**tensors, model.cloud: torch.zeros_like(tensors[model.cloud])}
                clouds = model.draw(self._network, blind, clouds=1, generator=generator)[:, 0]
                way = "from radiation alone"
            elif hasattr(model, "reconstruct"):
                clouds, way = model.reconstruct(self._network, tensors), "from latents"
            else:
                return {"way": f"{type(model).__name__} does not generate particles"}
        return {"clouds": clouds.cpu().numpy(), "array": model.cloud, "way": way}

    def state(self, shares: Sequence[Mapping[str, Array]] = ()) -> Mapping[str, Array]:
        """Copy the "weights/<name>", the "optimizer/<...>" state and any "average/<name>".

        Args:
            shares: State shards to merge in when the reducers hold the optimizer state.
        """
        return {name: array.copy() for name, array in self.view_state(shares).items()}

    def view_state(self, shares: Sequence[Mapping[str, Array]] = ()) -> Mapping[str, Array]:
        """Like `state`, but the arrays may change with the next step."""
        last = {LAST_STEP: np.array(self.last_step, dtype=np.int64)}
        if self._deferred and self.last_step < 0:
            return last
        if skipped := self.last_step + 1 - self._updates:
            last[SKIPPED] = np.array(skipped, dtype=np.int64)
        own = view_weights(self._network) | self._optimizer.views()
        own |= self._average.views() if self._average else {}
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
        if self._is_blank(state):
            self._reset()
            return self.digest()
        if not self.size:
            self._network = with_weights(self._network, state)
            self._attach()
        entries = {name: a for name, a in state.items() if name not in (LAST_STEP, SKIPPED)}
        loaded = self._optimizer.checked(entries)
        load_weights(self._network, state)
        self.last_step = int(state.get(LAST_STEP, -1))
        self._updates = self.last_step + 1 - int(state.get(SKIPPED, 0))
        self._optimizer.restart(self._updates)
        self._optimizer.load(loaded)
        load_weights(self._network, state)  # the restart may have moved them
        if self._average:
            self._average.load(state)
        return self.digest()

    def _is_blank(self, state: Mapping[str, Array]) -> bool:
        """Return whether a state stands for the initial weights of a network with lazy layers.

        It holds none, so that it is the same for learners that have and have not seen a batch.
        """
        return self._deferred and state.keys() == {LAST_STEP}

    def digest(self) -> str:
        """Hash the names, dtypes, shapes and bytes of the parameters and buffers."""
        blank = self._deferred and self.last_step < 0
        return digest_of({} if blank else view_weights(self._network))

    # ------------------------------------------------------------ checks

    def _tensors(
        self,
        arrays: Mapping[str, Array],
        *,
        where: str,
        copies: dict[str, DeviceCopy] | None = None,
    ) -> dict[str, Tensor]:
        """Return the model's input tensors; raise DataError if an array is invalid."""
        needs, where = self._model.needs(), f"{self.name}, {where}"
        if ragged.is_ragged(arrays):
            batch: dict[str, Tensor] = collated(
                self._model, ragged.split(arrays), where=where, device=self.device
            )
            return batch
        masked = field_names(self._model)
        return to_tensors(
            arrays, needs, where=where, device=self.device, masked=masked, copies=copies
        )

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

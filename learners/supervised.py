"""Train any `torch.nn.Module` to map input arrays to a target array."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import islice, zip_longest
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor, nn

from learners.components.change_scale import add_change_scale, change_scale, update_change_scale
from learners.components.field_memory import (
    add_channel_count,
    channel_count,
    set_channel_count,
    with_memory,
)
from learners.components.input_noise import noisy_samples, pink, relative_amplitude
from learners.components.keeping import Keeping
from learners.components.segments import SegmentGradients
from learners.context import LossContext, context_parameter
from learners.data.inputs import VALID
from learners.data.rims import INNER, patch_keywords, with_inner_cells
from learners.data.unrolling import TrainingRollout, advanced, mean_over_steps
from learners.graph_network import LAYERS, GraphNetwork
from learners.networks import build_network, checked_terms, infer, on_cpu, size_limit
from learners.runtime.capture import captured
from learners.runtime.compiled import unwrap_compiled
from learners.runtime.environment import full_float32
from learners.supervision.applied_loss import LOSS, AppliedLoss, NetworkWithLoss
from learners.supervision.damping import NOISE_LEVEL, draw_gain, surviving_noise
from learners.supervision.draws import Draws, normal_like
from learners.supervision.free_rollouts import (
    FreeRollout,
    add_range,
    is_due,
    is_outgrown,
    note_batch,
    note_growth,
    range_buffer,
)
from learners.supervision.stored_cells import (
    cell_weights,
    repeats_in,
    with_repeats,
    without_repeats,
)
from learners.supervision.tiles import in_tiles
from workflow.data.abilities.context_arrays import EDGE_LENGTH, SEEDS
from workflow.data.abilities.network_traits import NetworkFacts, NetworkTraits, declared_by
from workflow.data.constraints import check_settings
from workflow.data.plugins import Call
from workflow.data.windows.rollout import latest_frame
from workflow.data.windows.steps import EDGES, INPUT, POSITIONS, TARGET
from workflow.errors import ConfigError

log = logging.getLogger(__name__)

FREE_WEIGHT = 0.5  # of the loss of a free rollout
LOGITS = re.compile(r"logits|[:.]cross_?entropy|[:.]nll_?loss", re.I)


@dataclass(frozen=True, kw_only=True)
class Supervised:
    """A model that minimises `loss(network(*inputs), target)`.

    Invalid cells are 0 in the inputs and are left out of the loss, as is the rim of a patch. For a
    sample of several steps (`NextStep.unroll`), the network is fed its own output, and the loss is
    the mean over the steps. A local network predicts a large grid in pieces.

    Attributes:
        network: A module class, or a function that returns a module, with its arguments. A
            module itself is copied, with its weights.
        loss: A function or class, with its arguments; the mean squared error by default. It
            returns a mean over the samples, or named terms that include "total". The parameters of
            a loss module are trained and saved with the network. A third parameter receives a
            `billow.LossContext`.
        inputs: Sample arrays to pass to `forward`, in order.
        target: The sample array to predict.
        collate: A function that combines a list of samples, each a dict of tensors, into a batch.
            Samples may then differ in size and keep their integer types. `inputs` and `target`
            name entries of its result.
        arrays: The sample arrays that `collate` receives; by default `inputs` and `target`.
        autocast: Run `forward` in this precision. Weights and loss stay float32.
        tf32: If false, a GPU computes in full float32, also in `load_model`. Otherwise PyTorch's
            settings apply, which by default round the inputs of convolutions to three digits.
        init_from: File or run folder with the initial weights.
        init_strict: If false, load the weights of `init_from` that match in name and shape, and
            list the others.
        device: "auto" uses the learner's GPU if it has one.
        keep_statistics: Keep the normalisation and the typical change of `init_from` instead of
            estimating new ones. By default they are kept if it is a Billow model of the same time
            step, and loaded whole.
        pushforward: Train on a random number of a sample's steps, with the gradient through the
            last of them only (Brandstetter, Worrall and Welling 2022).
        noise: Standard deviation of the noise that is added to the normalised input frames in
            training.
        relative_noise: Add noise to a quarter of the samples, of this many times the model's own
            error on each, but at most the sample's change in one step.
        pink_noise: Give both kinds of noise on a grid more power in longer waves, so that the model
            learns to damp errors of all sizes.
        free_rollout: Now and then, roll one sample out for this many steps, and train the model to
            keep it near the data's range. A field that grows steadily, or that is still growing
            at the end of its data, is left alone.
        damping: The weight of a loss for patches, which cannot roll out freely. One state of each
            batch is amplified up to 2.5 times, and the model learns to damp noise on it.
        conserved: The channels of the target, counted from 0, whose sum over the valid cells a
            prediction keeps. That is the sum over the whole grid, and not over a training patch.
        bounds: For each channel of the target, null or its least and its greatest value in SI
            units, either of which may be null.
        sums: Sums across the channels that each cell keeps, such as that of all fractions. Each is
            a list of coefficients by channel. A channel with bounds or in a sum needs a `scaling`
            in the normaliser.
        cell_sizes: For each axis, null or the relative sizes of its distinct cells, which weight
            the sum of `conserved`. A list of up to four gives the outermost cells at both ends, and
            the others count 1: `[0.5]` is the trapezoidal rule, and `[0]` leaves out a ghost cell.
        repeated: For each axis, how many cells at its end are copies of its first ones. That is 1
            for a repeated end point, and 2 for a periodic ghost cell on each side. The network gets
            the other cells, and the prediction has the copies again.
        predict_change: The network's output is the change since the latest input frame, in units
            of each channel's typical change. In training, a loss without a context compares these
            changes. Otherwise the loss compares the frames.
        segment: Backpropagate through only this many unrolled steps at a time, which bounds the
            memory (GLEAM, arXiv 2207.08393). A later segment whose loss exceeds the first one's is
            scaled down to it, because it cannot undo the error that it inherits. Segments need not
            be more accurate than a short `unroll`. Activation checkpoints in your network need
            `use_reentrant=False`.
        memory: Give the network this many Legendre coefficients of each cell's history, followed
            by the latest frame and the given channels (Chilkuri and Eliasmith, arXiv 2102.11417).
            Configure the network as for `memory` + 1 frames. The coefficients recall only about the
            newest 40 % of `history`, so choose a history 2.5 times as long as the delay that
            matters. Applied Brain Research states that it holds patents on the Legendre Memory
            Unit; check this before commercial use.
        input_frames: The `history` of `NextStep`. A run sets it where it is needed.
        scaling: The normaliser's for the target. A run sets it where it is needed.
        network_seed: Seeds the network's constructor. A run sets it to that of `init_from`.
        inner_changes: With `predict_change`, a module inside the network also stops adding its
            input. A run sets it where it is needed.
    """

    marks_captured: ClassVar[bool] = True

    network: Call
    loss: Call | None = None
    inputs: tuple[str, ...] = ("input",)
    target: str = "target"
    autocast: Literal["bfloat16", "bf16"] | None = None
    init_from: str | None = None
    init_strict: bool = True
    device: Literal["auto", "cpu"] = "auto"
    collate: Call | None = None
    arrays: tuple[str, ...] | None = None
    keep_statistics: bool | None = None
    pushforward: bool = False
    noise: float = 0.0
    relative_noise: float = 0.0
    conserved: tuple[int, ...] = ()
    predict_change: bool = False
    segment: int | None = None
    memory: int | None = None
    input_frames: int = 0
    network_seed: int | None = None
    inner_changes: bool = False
    tf32: bool = True
    pink_noise: bool = False
    free_rollout: int | None = None
    damping: float = 0.0
    cell_sizes: tuple[tuple[float, ...] | None, ...] = ()
    repeated: tuple[int, ...] = ()
    bounds: tuple[tuple[float | None, ...] | None, ...] = ()
    sums: tuple[tuple[float, ...], ...] = ()
    scaling: tuple[Mapping[str, float] | None, ...] = ()

    def __post_init__(self) -> None:
        for name in ("noise", "relative_noise", "damping"):
            level = getattr(self, name)
            if not 0 <= level < float("inf"):
                raise ConfigError(f"{name} must be 0 or more, got {level}.")
        for name in ("pink_noise", "damping", "repeated"):
            if getattr(self, name) and EDGES in self.inputs:
                raise ConfigError(f"{name} needs a grid, but the inputs are those of a mesh.")
        sizes = [size for listed in self.cell_sizes for size in listed or ()]
        if not all(0 <= value < float("inf") for value in (*sizes, *self.repeated)):
            raise ConfigError("repeated and cell_sizes take finite numbers of 0 or more.")
        if sizes and not self.conserved:
            raise ConfigError("cell_sizes has no effect without conserved. Remove it.")
        if min(self.conserved, default=0) < 0:
            raise ConfigError(f"conserved counts channels from 0, got {[*self.conserved]}.")
        check_settings(self.bounds, self.sums)
        for name in ("segment", "memory", "free_rollout"):
            count = getattr(self, name)
            if count is not None and count < 1:
                raise ConfigError(f"{name} must be at least 1, got {count}.")
        if self.segment and self.pushforward:
            raise ConfigError("pushforward trains on one step, so it takes no segment.")
        if self.keep_statistics and not self.init_from:
            raise ConfigError("keep_statistics requires init_from.")
        if not (self.init_strict or self.init_from):
            raise ConfigError("init_strict requires init_from.")
        has_next_step_arrays = INPUT in self.inputs and self.target == TARGET
        if self.input_frames and (self.collate or not has_next_step_arrays):
            raise ConfigError(
                f"unroll, noise and predict_change need the arrays '{INPUT}' and '{TARGET}' of "
                "NextStep, and no collate."
            )
        if not self.inputs:
            raise ConfigError("inputs must name at least one array.")
        if self.arrays is not None and (self.collate is None or not self.arrays):
            raise ConfigError("arrays must name at least one array, and requires collate.")
        for name in ("network", "loss", "collate"):  # Python callers may pass the object itself
            value = getattr(self, name)
            if value is not None:
                object.__setattr__(self, name, Call.of(value, name))

    def needs(self) -> Mapping[str, None]:
        """Return the names of the sample arrays, which may have any shape."""
        return dict.fromkeys(self.arrays or (*self.inputs, self.target))

    @cached_property
    def keeping(self) -> Keeping:
        """What its predictions keep."""
        return Keeping(
            bounds=self.bounds, sums=self.sums, conserved=self.conserved, scaling=self.scaling
        )

    @property
    def _loss(self) -> AppliedLoss:
        return AppliedLoss(self.loss, self.target, self.network.use)

    def unconstrained(self) -> Supervised:
        """Return the model that keeps nothing, for a caller who does so in physical units."""
        return replace(self, bounds=(), sums=(), conserved=(), cell_sizes=())

    @property
    def _needs_latest_frame(self) -> bool:
        return bool(self.predict_change or self.conserved or self.bounds or self.sums)

    @property
    def needs_context(self) -> bool:
        """Whether the loss asks for a context."""
        return self._context_parameter is not None

    @property
    def predicts_logits(self) -> bool:
        """Whether the loss is one of torch's that take the output for logits."""
        return (
            self.loss is not None and self._loss.is_of_torch and bool(LOGITS.search(self.loss.use))
        )

    @cached_property
    def _context_parameter(self) -> str | None:
        return None if self.loss is None or self._loss.is_of_torch else context_parameter(self.loss)

    def _loss_keywords(
        self, arrays: Mapping[str, Tensor], *, training: bool
    ) -> dict[str, LossContext]:
        if self._context_parameter is None:
            return {}
        return {self._context_parameter: LossContext(arrays, target=self.target, training=training)}

    @property
    def relative_positions(self) -> bool:
        """Whether the network is known to use only differences of "positions"."""
        return self.network.target is GraphNetwork and self.inputs[0] != POSITIONS

    def message_hops(self, declared: int | None = None) -> int:
        """Return the network's layers; raise ConfigError unless it can train on subgraphs."""
        if self.collate or self.needs_context:
            raise ConfigError("Graph.seeds cannot be combined with collate or a loss's context.")
        if self.network.target is not GraphNetwork:
            if declared is None:
                raise ConfigError(
                    f"Graph.seeds needs Graph.hops for '{self.network.use}': the number of edges "
                    "over which a node's output depends on other nodes."
                )
            return declared
        layers: int = self.network.arguments.get("layers", LAYERS)
        if declared not in (None, layers):
            raise ConfigError(f"Graph.hops is {declared}, but the network has {layers}. Remove it.")
        return layers

    def traits(self) -> NetworkTraits:
        """Return those of the network as it is constructed."""
        return self._facts.traits

    @property
    def has_stencil(self) -> bool:
        """Whether the network's result depends on the size of the cells."""
        return self._facts.has_stencil

    @property
    def parameter_count(self) -> int:
        """That of the network, or 0 if it is not known before training."""
        return self._facts.parameter_count

    @cached_property
    def _facts(self) -> NetworkFacts:
        bare = replace(self, loss=None, predict_change=False)
        try:
            with size_limit():
                return NetworkFacts.of(build_network(on_cpu(bare), 0))
        except Exception:  # the learner reports why it cannot be built
            return NetworkFacts()

    def build(self) -> nn.Module:
        """Build the network, with the loss attached; raise ConfigError if it is not a module."""
        is_instance = isinstance(self.network.target, nn.Module)
        network: nn.Module = self.network.resolve() if is_instance else self.network()
        if not isinstance(network, nn.Module):
            raise ConfigError(
                f"learners.model.network: '{self.network.use}' must give a torch.nn.Module, got "
                f"{type(network).__name__}."
            )
        network = unwrap_compiled(network)
        if self.predict_change:
            is_wrapper = self.inner_changes and not declared_by(network)
            _stop_adding_input([*network.modules()] if is_wrapper else [network])
        loss = nn.functional.mse_loss if self.loss is None else self.loss.resolve()
        if isinstance(loss, nn.Module):
            loss = unwrap_compiled(loss)
        if isinstance(loss, nn.Module) and [*loss.parameters(), *loss.buffers()]:
            network = NetworkWithLoss(network, loss)
        else:
            vars(network)[LOSS] = loss  # not as a submodule, which nn.Sequential would call
        if self.predict_change:
            add_change_scale(network)
        if self.free_rollout:
            add_range(network)
        if self.memory:
            add_channel_count(network)
        return network

    def predict(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Predict one step.

        Args:
            network: The module returned by `build`.
            arrays: The normalised `inputs`, each of shape (samples, ...).

        Returns:
            {target: the normalised prediction (samples, ...)}.
        """
        arrays = with_inner_cells(arrays, self.target)
        if not any(self.repeated):
            return {self.target: self._predict_distinct(network, arrays)}
        repeated = repeats_in(arrays, self.repeated)
        axes = max(arrays[name].ndim for name in self.inputs)
        names = [name for name in (*self.inputs, INPUT + VALID) if name in arrays]
        distinct = {
            n: without_repeats(arrays[n], repeated) for n in names if arrays[n].ndim == axes
        }
        output = self._predict_distinct(network, {**arrays, **distinct})
        return {self.target: with_repeats(output, repeated)}

    def _predict_distinct(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
        if not self._needs_latest_frame:
            return self._forward(network, arrays)
        inputs = arrays[INPUT]
        output = self._forward(network, arrays)
        latest = latest_frame(inputs, self.input_frames, channels=output.shape[1])
        self._loss.check_shape(output, latest)
        change = change_scale(network, output) * output if self.predict_change else output - latest
        del output  # it may be large
        valid = arrays.get(INPUT + VALID)
        if valid is not None:
            valid = latest_frame(valid, self.input_frames, channels=change.shape[1])
        if INNER in arrays:  # a patch exchanges with the rest
            return latest + self.keeping.in_cells.allowed(change, latest, None)
        weights = cell_weights(change, self.cell_sizes, valid)
        return latest + self.keeping.allowed(change, latest, weights)

    def _forward(self, network: nn.Module, arrays: Mapping[str, Tensor]) -> Tensor:
        if self.memory:
            sizes = {"order": self.memory, "frames": self.input_frames}
            encoded = with_memory(arrays[INPUT], channels=channel_count(network), **sizes)
            arrays = {**arrays, INPUT: encoded}
        inputs = [arrays[name] for name in self.inputs]
        is_graph = GraphNetwork in (self.network.target, type(self.network.target))
        if is_graph and not self.collate and EDGE_LENGTH in arrays:
            inputs.append(arrays[EDGE_LENGTH].to(inputs[0].device, non_blocking=True))
        own = network.network if isinstance(network, NetworkWithLoss) else network
        call = partial(self._call, network, patch_keywords(arrays, own))
        if self.collate or EDGES in self.inputs:  # these are no grids
            return call(inputs)
        return in_tiles(call, own, inputs, is_half=bool(self.autocast))

    def _call(
        self, network: nn.Module, keywords: Mapping[str, Any], inputs: Sequence[Tensor]
    ) -> Tensor:
        if self._needs_latest_frame:  # a network may work in place
            named = zip_longest(self.inputs, inputs)
            inputs = [x.clone() if name == INPUT else x for name, x in named]
        with self._precision(inputs[0]):
            output = network(*inputs, **keywords)
        if not isinstance(output, Tensor):
            raise ConfigError(
                f"learners.model.network: '{self.network.use}' must return one tensor, got "
                f"{type(output).__name__}."
            )
        return output.float() if output.is_floating_point() else output

    def _precision(self, like: Tensor) -> AbstractContextManager[object]:
        if self.autocast:
            return torch.autocast(like.device.type, torch.bfloat16)
        return nullcontext() if self.tf32 or torch.compiler.is_compiling() else full_float32()

    def losses(
        self, network: nn.Module, arrays: Mapping[str, Tensor], generator: torch.Generator | None
    ) -> dict[str, Tensor]:
        """Return the loss terms of a batch; see `learners.protocols.Model`.

        Samples of several steps add the terms "first_step" and "last_step".
        """
        arrays = with_inner_cells(arrays, self.target)
        if not self.input_frames:
            return captured(self._single_losses)(network, arrays, generator is not None)
        rollout = TrainingRollout(arrays, self.input_frames)
        channels = rollout.latest_frame().shape[1]
        if self.memory:
            set_channel_count(network, channels)
        if self.free_rollout:
            range_buffer(network, channels)  # which sizes it
        if generator is None:
            return self._mean_terms(network, rollout, None)
        # The rollout comes first, as no CUDA graph can be replayed before another's backward pass.
        free_loss = self._free_loss(network, rollout)
        terms = captured(self._training_losses)(network, arrays, self._draws(rollout, generator))
        return _with_gradient_of(terms, FREE_WEIGHT, free_loss)

    def _single_losses(
        self, network: nn.Module, arrays: Mapping[str, Tensor], training: bool
    ) -> dict[str, Tensor]:
        """Return the terms of samples that are not rolled out."""
        # The result of `collate` need not be a mapping, and has no masks.
        keywords = self._loss_keywords(arrays, training=training)
        output, valid = self.predict(network, arrays)[self.target], None
        if isinstance(arrays, Mapping):
            output, valid = self._scored(arrays, output)
        return self._loss.terms(
            network, *_on_seeds(arrays, output, arrays[self.target], valid), keywords
        )

    def _scored(self, arrays: Mapping[str, Tensor], output: Tensor) -> tuple[Tensor, Tensor | None]:
        """Return an output with the truth in the rim of a patch, and the cells that count.

        The next step of a rollout so gets its boundary values from the simulation.
        """
        target, valid = arrays[self.target], arrays.get(self.target + VALID)
        inside = arrays.get(INNER)
        if inside is None or inside.ndim != output.ndim or output.shape != target.shape:
            return output, valid
        if not self.needs_context:  # whose loss decides itself what counts
            valid = inside.expand_as(target) if valid is None else valid & inside
        return torch.where(inside, output, target), valid

    def _draws(self, rollout: TrainingRollout, generator: torch.Generator) -> Draws:
        def noise_like(frames: Tensor) -> Tensor:
            white = normal_like(frames, generator)
            return pink(white) if self.pink_noise else white

        def for_each_frame(like: Tensor) -> Tensor:
            return torch.stack([noise_like(like) for _ in range(self.input_frames)])

        latest = rollout.latest_frame()
        draws: dict[str, Any] = {}
        if self.noise:
            draws["noise"] = noise_like(rollout.frames())
        if self.damping:
            draws["damping_noise"] = for_each_frame(latest[:1])
            draws["damping_gain"] = draw_gain(generator).to(latest.device, non_blocking=True)
        if self.relative_noise:
            per_sample = latest.new_empty(len(latest), *[1] * (latest.ndim - 1))
            draws["is_noisy"] = noisy_samples(normal_like(per_sample, generator))
            draws["relative_noise"] = for_each_frame(latest)
        if self.pushforward:
            draws["trained_step"] = int(torch.randint(rollout.steps, (), generator=generator))
        return Draws(**draws)

    def _training_losses(
        self, network: nn.Module, arrays: Mapping[str, Tensor], draws: Draws
    ) -> dict[str, Tensor]:
        """Add the noise to a batch, and average the terms over its steps."""
        rollout = TrainingRollout(arrays, self.input_frames)
        clean = rollout.latest_frame()
        if draws.noise is not None:
            rollout.add_noise(self.noise * draws.noise)
        if self.predict_change and not self.keep_statistics:
            update_change_scale(network, *rollout.first_change())
        if self.free_rollout:
            frames = rollout.true_frames()
            note_batch(network, frames)
            last = frames[rollout.steps - 1 :: rollout.steps]
            note_growth(network, clean, last, self.free_rollout / rollout.steps)
        if not (self.relative_noise or self.damping):
            return self._mean_terms(network, rollout, draws)
        amplitude_at = self._relative_amplitudes(network, rollout)
        damping = None
        if draws.damping_noise is not None and draws.damping_gain is not None:
            noise = self._frame_noise(rollout, amplitude_at(NOISE_LEVEL)[:1] * draws.damping_noise)
            damping = self._damping_loss(network, rollout, noise, draws.damping_gain)
        if draws.relative_noise is not None and draws.is_noisy is not None:
            amplitude = amplitude_at(self.relative_noise) * draws.is_noisy
            rollout.add_noise(self._frame_noise(rollout, amplitude * draws.relative_noise))
        return _with_gradient_of(self._mean_terms(network, rollout, draws), self.damping, damping)

    def _mean_terms(
        self, network: nn.Module, rollout: TrainingRollout, draws: Draws | None
    ) -> dict[str, Tensor]:
        """Average the terms over a sample's steps. `draws` is None in validation."""
        trained = range(rollout.steps)
        if draws is not None and draws.trained_step is not None:
            trained = range(draws.trained_step, draws.trained_step + 1)
        steps = self._step_terms(network, rollout, trained, training=draws is not None)
        if draws is None or not self.segment:
            return mean_over_steps(list(steps))
        gradients = SegmentGradients(network)
        finished = []
        while segment := list(islice(steps, self.segment)):
            gradients.add(torch.stack([terms["total"] for terms in segment]).sum() / rollout.steps)
            rollout.detach()
            finished += [{name: term.detach() for name, term in t.items()} for t in segment]
        means = mean_over_steps(finished)
        return means | {"total": gradients.attach(means["total"])}

    def _free_loss(self, network: nn.Module, rollout: TrainingRollout) -> Tensor | None:
        """Roll out the sample that varies most, if that is due."""
        if not (self.free_rollout and is_due(self.free_rollout)):
            return None
        latest = rollout.latest_frame()
        channels = latest.shape[1]
        low, high, _ = range_buffer(network, channels).clone()
        chosen = int(latest.flatten(2).var(dim=2, correction=0).sum(dim=1).argmax())
        sample = {name: array[chosen, None].clone() for name, array in rollout.arrays(0).items()}
        scale = change_scale(network, latest) if self.predict_change else 1.0
        step = partial(self._free_step, sample)
        free = FreeRollout(network, step, low, high, scale, is_outgrown(network, channels))
        return free.loss(sample[INPUT][:, : self.input_frames * channels], self.free_rollout)

    def _free_step(
        self, sample: Mapping[str, Tensor], network: nn.Module, frames: Tensor
    ) -> Tensor:
        def predict(own: Mapping[str, Tensor]) -> Tensor:
            return self._scored(own, self.predict(network, own)[TARGET])[0]

        return advanced(frames, sample, predict)

    def _relative_amplitudes(
        self, network: nn.Module, rollout: TrainingRollout
    ) -> Callable[[float], Tensor]:
        """Return `relative_amplitude` as a function of its level."""
        first = rollout.arrays(0)
        output = infer(partial(self.predict, network, first))[TARGET].detach()
        self._loss.check_shape(output, first[TARGET])
        output, scored = self._scored(first, output)
        error = output - first[TARGET]
        change, _ = rollout.first_change()
        return partial(relative_amplitude, error=error, change=change, valid=scored)

    def _frame_noise(self, rollout: TrainingRollout, frames: Tensor) -> Tensor:
        """Join the noise of each input frame, which is for the first samples of a batch."""
        samples = frames.shape[1]
        latest, arrays = rollout.latest_frame()[:samples], rollout.arrays(0)
        valid = arrays[TARGET + VALID][:samples] if TARGET + VALID in arrays else None
        # The model could not remove noise from an integral or a sum that it keeps.
        return torch.cat([self._allowed(self.keeping, x, latest, valid, arrays) for x in frames], 1)

    def _allowed(
        self,
        keeping: Keeping,
        change: Tensor,
        latest: Tensor,
        valid: Tensor | None,
        arrays: Mapping[str, Tensor],
    ) -> Tensor:
        """Return `Keeping.allowed` of stored cells, some of which may be repeated."""
        if not (self.repeated or self.cell_sizes) or INNER in arrays:
            return keeping.allowed(change, latest, valid)
        repeated = self.repeated or (0,) * (change.ndim - 2)
        change, latest = without_repeats(change, repeated), without_repeats(latest, repeated)
        valid = None if valid is None else without_repeats(valid, repeated)
        weights = cell_weights(change, self.cell_sizes, valid)
        return with_repeats(keeping.allowed(change, latest, weights), repeated)

    def _damping_loss(
        self,
        network: nn.Module,
        rollout: TrainingRollout,
        noise: Tensor,
        gain: Tensor,
    ) -> Tensor:
        def predict(arrays: Mapping[str, Tensor]) -> Tensor:
            output, _ = self._scored(arrays, self.predict(network, arrays)[TARGET])
            return output / change_scale(network, output) if self.predict_change else output

        return surviving_noise(predict, rollout.arrays(0), noise, gain)

    def _step_terms(
        self, network: nn.Module, rollout: TrainingRollout, trained: range, *, training: bool
    ) -> Iterator[Mapping[str, Tensor]]:
        """Yield the terms of each trained step, once the rollout has advanced beyond it."""
        model = self._only_bounded if training else self
        for step in range(trained.stop):
            now = rollout.arrays(step)
            target = now[TARGET]
            latest = rollout.latest_frame().detach()
            if step not in trained:
                output = infer(partial(model.predict, network, now))[TARGET].detach()
                output, _ = self._scored(now, output)
            else:
                keywords = self._loss_keywords(now, training=training)
                output, valid = self._scored(now, model.predict(network, now)[TARGET])
                of_change = None
                if self.predict_change and not self.needs_context:
                    of_change = partial(self._change_terms, network, now, output, latest, valid)
                if training and of_change:
                    terms = of_change()
                else:
                    compared = _on_seeds(now, output, target, valid)
                    terms = self._loss.terms(network, *compared, keywords, of_change)
            if step + 1 < trained.stop:
                self._loss.check_shape(output, target)
                if model is not self:
                    output, _ = self._scored(now, self._corrected(now, output, latest))
                rollout.advance(output)
            if step in trained:
                yield checked_terms(terms)

    @cached_property
    def _only_bounded(self) -> Supervised:
        """The model whose output a training loss gets.

        A loss after the correction of sums and integrals could not see what that removes, which
        would then grow without limit.
        """
        if not self.keeping.corrects_in_units:
            return self
        return replace(self.unconstrained(), bounds=self.bounds)

    def _corrected(self, arrays: Mapping[str, Tensor], output: Tensor, latest: Tensor) -> Tensor:
        """Let the output of `_only_bounded` keep everything, before it becomes an input."""
        keeping = self.keeping.in_cells if INNER in arrays else self.keeping
        valid = arrays.get(TARGET + VALID)
        return latest + self._allowed(keeping, output - latest, latest, valid, arrays)

    def _change_terms(
        self,
        network: nn.Module,
        arrays: Mapping[str, Tensor],
        output: Tensor,
        latest: Tensor,
        valid: Tensor | None,
    ) -> dict[str, Tensor]:
        """Apply the loss to the changes since the latest frame, in units of the typical one."""
        scale = change_scale(network, latest)
        predicted, true = (output - latest) / scale, (arrays[TARGET] - latest) / scale
        if self._loss.needs_equal_shapes(predicted, true):
            self._loss.check_shape(predicted, true)
        compared = _on_seeds(arrays, predicted, true, valid)
        return self._loss.apply(network, *compared, {})


def _with_gradient_of(
    terms: dict[str, Tensor], weight: float, loss: Tensor | None
) -> dict[str, Tensor]:
    """Add a further loss, but not its value, so that training and validation stay comparable."""
    if loss is None:
        return terms
    return terms | {"total": terms["total"] + weight * (loss - loss.detach())}


def _stop_adding_input(modules: Sequence[Any]) -> None:
    adding = [module for module in modules if declared_by(module) and module.traits.adds_input]
    if len(adding) > 1:
        log.warning(
            "learners.model.predict_change adds the input, and so do %d modules of the network. "
            "Set adds_input = False on those whose result is the network's output.",
            len(adding),
        )
    if len(adding) != 1:
        return
    (module,) = adding
    module.adds_input = False
    if module.traits.adds_input:
        raise ConfigError(
            f"learners.model.predict_change adds the input, and so does {type(module).__name__}. "
            "Remove the setting, or let the module and its traits follow its attribute adds_input."
        )


def _on_seeds(
    arrays: object, output: Tensor, target: Tensor, valid: Tensor | None
) -> tuple[Tensor, Tensor, Tensor | None]:
    """Keep only the seed nodes if `arrays` is a batch of subgraphs."""
    if not (isinstance(arrays, Mapping) and SEEDS in arrays):
        return output, target, valid
    seeds = (..., slice(arrays[SEEDS].shape[-1]))
    return output[seeds], target[seeds], None if valid is None else valid[seeds]

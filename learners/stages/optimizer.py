"""The gradient sums, optimizer and saved state of one stage."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from learners.components.complex_values import as_real
from learners.learner import LAST_STEP, SKIPPED
from learners.networks import seeded_rng, update_seed
from learners.protocols import Optimizer
from learners.stages.stage import Pass, Stage
from learners.state.buffers import Buffers
from learners.state.layout import UNUSED, FlatLayout
from learners.state.snapshots import (
    GROUPS,
    OPTIMIZER,
    SCHEDULE,
    WEIGHTS,
    OptimizerState,
    copy_weights,
    load_weights,
)
from workflow.data.types import Array

State = Mapping[str, Array]


def clip_norm(plugin: Any) -> float | None:
    """Return the norm to which an optimizer plug-in clips, if any."""
    while not hasattr(plugin, "clip_norm") and hasattr(plugin, "optimizer"):
        plugin = plugin.optimizer
    return getattr(plugin, "clip_norm", None)


def stand_ins(network: nn.Module, device: torch.device | None = None) -> dict[str, nn.Parameter]:
    """Return a tiny parameter in place of each of a network's."""
    return {
        name: nn.Parameter(torch.ones([2] * p.ndim, dtype=p.dtype, device=device), p.requires_grad)
        for name, p in network.named_parameters()
    }


class StageOptimizer:
    """Sums a stage's gradients in flat vectors (`learners.state.layout`) and applies their mean.

    Attributes:
        earlier: The weights before the latest steps, oldest first. The stale schedule needs them to
            begin a block as if the pipeline had not drained.
    """

    def __init__(self, stage: Stage, plugin: Optimizer) -> None:
        self._stage, self.buffers = stage, Buffers(stage.network)
        own = [*stage.parameters.values()]
        self.layout = FlatLayout(own, flags=True)
        # The plug-in sees every name, so that its parameter groups are those of the whole model.
        others = stand_ins(stage.skeleton, stage.device)
        self.optimizer = OptimizerState(plugin, others | stage.parameters)
        self.clip_norm = clip_norm(plugin)
        self.earlier: list[State] = []
        self._last_step, self._updates = -1, 0
        self._sizes = [as_real(p).numel() for p in own]
        self._targets: dict[Tensor, Tensor] = {}
        for parameter in (p for p in own if p.requires_grad):
            parameter.register_post_accumulate_grad_hook(self._add)  # type: ignore[no-untyped-call]

    @contextmanager
    def summing(self, total: Tensor) -> Iterator[None]:
        """Add the gradients that the body computes to `total`."""
        layout, own = self.layout, self._stage.parameters.values()
        pieces = total[: layout.gradient_size].split_with_sizes(self._sizes)
        self._targets = dict(zip(own, pieces, strict=True))
        yield
        if unused := [layout.gradient_size + i for i, p in enumerate(own) if p in self._targets]:
            total[unused] += UNUSED
        self._targets = {}

    def buffer_changes(self, one: Pass) -> Tensor:
        """Return how a forward pass changed its copies of the buffers, as (buffers.size,)."""
        changes = torch.empty(self.buffers.size, device=self._stage.device)
        with self.buffers.preserved(changes):
            for name, buffer in one.buffers.items():
                if not torch.equal(self._stage.weights[name], buffer):
                    self._stage.weights[name].copy_(buffer.detach())
        return changes

    def _add(self, parameter: Tensor) -> None:
        """Move a gradient into the sum at once, so that only one layer's is ever held."""
        if parameter.grad is not None:
            self._targets.pop(parameter).add_(as_real(parameter.grad.to_dense()).reshape(-1))
            parameter.grad = None

    def step(self, step: int, mean: Tensor, norm: float) -> None:
        """Apply a mean (size,). `norm` is that of the whole model's gradient, if it is clipped."""
        if self.clip_norm is not None and norm > self.clip_norm:
            mean[: self.layout.gradient_size] *= self.clip_norm / norm
        self.layout.set_gradients(mean)
        with seeded_rng(update_seed(0, step), mean.device):
            self.optimizer.step(step)
        self.layout.clear_gradients()
        self._last_step, self._updates = step, self._updates + 1

    def remember(self, versions: int) -> None:
        """Add the current parameters to `earlier`, and keep only so many versions."""
        if versions > 0:
            current = _select(copy_weights(self._stage.network), self._stage.parameters)
            self.earlier = [*self.earlier, current][-versions:]
        else:
            self.earlier = []

    @contextmanager
    def rewound(self, steps: int) -> Iterator[None]:
        """Temporarily restore the weights of so many steps ago, or the oldest known."""
        if not (steps and self.earlier):
            yield
            return
        current = copy_weights(self._stage.network)
        load_weights(self._stage.network, {**current, **self.earlier[-steps:][0]})
        yield
        load_weights(self._stage.network, current)

    def state(self) -> tuple[State, State]:
        """Return this stage's part of `TorchLearner.state`, and what only the schedule needs."""
        stage, entries = self._stage, self.optimizer.arrays()
        state = copy_weights(stage.network) | _select(entries, stage.weights)
        state |= _shared(entries)
        state[LAST_STEP] = np.array(self._last_step, dtype=np.int64)
        if skipped := self._last_step + 1 - self._updates:
            state[SKIPPED] = np.array(skipped, dtype=np.int64)
        extras = {name: head.detach().cpu().numpy().copy() for name, head in stage.heads.items()}
        for i, weights in enumerate(self.earlier):
            extras |= {f"earlier/{i}/{name}": array for name, array in weights.items()}
        return state, extras | _select(entries, stage.heads)

    def load_state(self, state: State, extras: State) -> None:
        """Restore a `state`, or this stage's part of a whole model's."""
        stage, own = self._stage, _select(state, self._stage.weights)
        self.layout.clear_gradients()
        self._last_step = int(state.get(LAST_STEP, -1))
        self._updates = self._last_step + 1 - int(state.get(SKIPPED, 0))
        self.optimizer.restart(self._updates, state)
        self.layout.clear_gradients()
        if entries := self.optimizer.checked({**own, **extras, **_shared(state)}):
            initial = self.optimizer.checked(self.optimizer.arrays())  # Adagrad starts with some
            self.optimizer.load(initial | entries)
        load_weights(stage.network, own)
        for name, head in stage.heads.items():
            head.detach().copy_(torch.tensor(extras.get(name, 0.0)))
        earlier: dict[int, dict[str, Array]] = {}
        for key in (key for key in extras if key.startswith("earlier/")):
            _, i, name = key.split("/", 2)
            earlier.setdefault(int(i), {})[name] = extras[key]
        self.earlier = [earlier[i] for i in sorted(earlier)]


def _shared(state: State) -> dict[str, Array]:
    """Return the state that belongs to no parameter. It is the same in every stage."""
    return {key: state[key] for key in (GROUPS, SCHEDULE) if key in state}


def _select(state: State, names: Mapping[str, Any]) -> dict[str, Array]:
    """Return the arrays that belong to the named weights."""
    return {
        key: array
        for key, array in state.items()
        if key.removeprefix(WEIGHTS) in names
        or (key.startswith(OPTIMIZER) and key.removeprefix(OPTIMIZER).rpartition("/")[0] in names)
    }

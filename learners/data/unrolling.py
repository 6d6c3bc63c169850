"""Feed a network its own output during training, for samples of several steps."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch
from torch import Tensor

from learners.data.inputs import VALID
from workflow.data.abilities.context_arrays import (
    EDGE_LENGTH,
    LAW,
    MEAN,
    SEEDS,
    STD,
    STEP,
    UNROLLED_STEP,
)
from workflow.data.windows.rollout import latest_frame
from workflow.data.windows.steps import INPUT, MESH, TARGET

OF_MESH = (*MESH, *(name + VALID for name in MESH), SEEDS, EDGE_LENGTH)


class TrainingRollout:
    """The differentiable counterpart of `workflow.data.windows.rollout.Rollout`.

    Invalid cells are 0 here, and have a mask. `workflow.data.windows.steps` describes the arrays.

    Attributes:
        steps: The number of steps of each sample.
    """

    def __init__(self, arrays: Mapping[str, Tensor], history: int) -> None:
        inputs = arrays[INPUT]
        self._constant = {
            n: a for n, a in arrays.items() if n in OF_MESH or n.startswith((MEAN, STD, LAW, STEP))
        }
        others = {INPUT, INPUT + VALID, *self._constant}
        self._by_step = {name: array for name, array in arrays.items() if name not in others}
        if arrays[TARGET].ndim <= inputs.ndim:  # a sample of one step has no axis of steps
            self._by_step = {name: array[:, None] for name, array in self._by_step.items()}
        self.steps, self._channels = self._by_step[TARGET].shape[1:3]
        self._history = history
        end = history * self._channels
        self._frames = inputs[:, :end]
        self._given = inputs[:, end:].tensor_split(self.steps, dim=1)
        self._valid_frames = None
        self._valid_start = None  # of the newest true frame; its invalid cells stay invalid
        if INPUT + VALID in arrays:
            self._valid_frames = arrays[INPUT + VALID][:, :end]
            self._valid_given = arrays[INPUT + VALID][:, end:].tensor_split(self.steps, dim=1)
            self._valid_start = latest_frame(self._valid_frames, history, self._channels)

    def frames(self) -> Tensor:
        """Return the current input frames, (samples, history x channels, *grid)."""
        return self._frames

    def true_frames(self) -> Tensor:
        """Return the targets of all samples and steps, (frames, channels, *grid)."""
        return self._by_step[TARGET].flatten(0, 1)

    def first_change(self) -> tuple[Tensor, Tensor | None]:
        """Return the true change in the first step, and the cells in which it is valid."""
        return self._by_step[TARGET][:, 0] - self.latest_frame(), self._valid_target(0)

    def _valid_target(self, step: int) -> Tensor | None:
        by_step = self._by_step.get(TARGET + VALID)
        if by_step is None:
            return self._valid_start
        if self._valid_start is None:
            return by_step[:, step]
        return self._valid_start & by_step[:, step]

    def add_noise(self, noise: Tensor) -> None:
        """Perturb the valid cells of the initial frames."""
        if self._valid_frames is not None:
            noise = noise * self._valid_frames
        self._frames = self._frames + noise

    def arrays(self, step: int) -> dict[str, Tensor]:
        """Return the arrays of one step, whose input begins with the current frames.

        The target's mask also leaves out the cells that were invalid at the start.
        """
        arrays = {name: array[:, step] for name, array in self._by_step.items()}
        arrays[INPUT] = torch.cat([self._frames, self._given[step]], dim=1)
        valid = self._valid_target(step)
        if valid is not None:
            arrays[TARGET + VALID] = valid
        if self._valid_frames is not None:
            arrays[INPUT + VALID] = torch.cat([self._valid_frames, self._valid_given[step]], dim=1)
        if STEP in self._constant:
            arrays[UNROLLED_STEP] = torch.full_like(self._constant[STEP], step)
        return arrays | self._constant

    def detach(self) -> None:
        """Keep later steps' gradients from reaching the earlier ones."""
        self._frames = self._frames.detach()

    def latest_frame(self) -> Tensor:
        return self._frames[:, -self._channels :]

    def advance(self, output: Tensor) -> None:
        """Replace the oldest frame by an output."""
        if self._valid_start is not None:
            output = output * self._valid_start
        if self._history == 1:  # saves a copy
            self._frames = output
        else:
            self._frames = torch.cat([self._frames[:, self._channels :], output], dim=1)


def advanced(
    frames: Tensor, arrays: Mapping[str, Tensor], predict: Callable[[dict[str, Tensor]], Tensor]
) -> Tensor:
    """Return the frames of some states after a step. All else is that of one sample's `arrays`."""
    own = {name: array.expand(len(frames), *array.shape[1:]) for name, array in arrays.items()}
    own[INPUT] = torch.cat([frames, own[INPUT][:, frames.shape[1] :]], dim=1)
    output = predict(own)
    if TARGET + VALID in own:
        output = output * own[TARGET + VALID]
    return torch.cat([frames[:, output.shape[1] :], output], dim=1)


def mean_over_steps(steps: Sequence[Mapping[str, Tensor]]) -> dict[str, Tensor]:
    """Average the loss terms. Several steps add the terms "first_step" and "last_step"."""
    if len(steps) == 1:
        return dict(steps[0])
    means = {name: torch.stack([terms[name] for terms in steps]).mean() for name in steps[0]}
    return means | {"first_step": steps[0]["total"], "last_step": steps[-1]["total"]}

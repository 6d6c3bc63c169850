"""Teach a next-step model to stay near its data in rollouts that are longer than its samples.

Now and then, one state of a batch is rolled out without gradients. If it leaves the data's range,
the model is trained to shrink that excess. A model that stays in range is left alone. So is a field
that has grown all the way, because its simulation may well do the same, and one that is still
growing at the end of its data. That shows in samples whose values lie beyond those of all
*settled* samples, in which the field does not grow.

Only buffers carry state between batches, so a gradient depends only on weights, batch and step.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parameter import UninitializedBuffer

from learners.networks import infer
from learners.runtime.capture import captured, current_step

BUFFER = "billow_range"  # (3, channels): the least and greatest values, and an unused row
SETTLED = "billow_settled_range"  # (2, SLOTS): the least and greatest values of settled samples
SLOTS = 64  # further channels share them
FADING = 1e-3  # of the range per batch, because the normalisation changes
MARGIN, LOST_MARGIN = 0.15, 0.45  # in widths of the range: allowed, and where a rollout ends
OUTGROWN = 0.05  # in widths of the settled range, by which growing data exceeds it
ROUNDING = torch.finfo(torch.float32).eps
STEPS_PER_BATCH = 15  # of a free rollout, on average
TRAINED_STATES, TRAINED_STEPS = 4, 4
STEPS_PER_READ = 16  # of a free rollout, after which the host waits for the device
GROWTH_BLOCKS = 8  # of a rollout, whose means must all rise for a field to be growing

Step = Callable[[nn.Module, Tensor], Tensor]  # advances frames (states, history x channels, *grid)


def add_range(network: nn.Module) -> None:
    """Register the buffers. The size of the first follows from the first batch."""
    network.register_buffer(BUFFER, UninitializedBuffer())
    network.register_buffer(SETTLED, torch.zeros(2, SLOTS), persistent=False)  # weights may lack it


def range_buffer(network: nn.Module, channels: int) -> Tensor:
    """Return the buffer, which gets its size if it has none."""
    buffer = network.get_buffer(BUFFER)
    if isinstance(buffer, UninitializedBuffer):  # `is_lazy` cannot be compiled
        buffer.materialize((3, channels))
        buffer.zero_()
    return buffer


def is_due(steps: int) -> bool:
    """Return whether the current training step has a rollout of this length, on all learners."""
    period = max(1, math.floor(steps / STEPS_PER_BATCH + 0.5))
    return current_step() >= 0 and (current_step() + 1) % period == 0


@torch.no_grad()
def note_batch(network: nn.Module, frames: Tensor) -> None:
    """Include true frames (batch, channels, *grid) in the range."""
    axes = (0, *range(2, frames.ndim))
    low, high, _ = range_buffer(network, frames.shape[1])
    low.copy_(torch.minimum((1 - FADING) * low, frames.amin(axes)))
    high.copy_(torch.maximum((1 - FADING) * high, frames.amax(axes)))


@torch.no_grad()
def note_growth(network: nn.Module, start: Tensor, end: Tensor, rollout_length: float) -> None:
    """Include a batch in the settled range.

    Args:
        network: Has the buffers.
        start: The latest input frames, (batch, channels, *grid).
        end: The last targets.
        rollout_length: The steps of a free rollout over those from `start` to `end`.
    """
    low, high, _ = range_buffer(network, start.shape[1])
    cells = torch.stack([start, end]).flatten(3)
    lows, highs = cells.aminmax(dim=3)
    sizes = (cells - (low + high)[:, None] / 2).square().mean(dim=3).sqrt()
    gains = [lows[0] - lows[1], highs[1] - highs[0], 2 * (sizes[1] - sizes[0])]
    is_settled = rollout_length * torch.stack(gains).amax(dim=0) <= MARGIN * (high - low)
    slots = torch.arange(len(low), device=low.device) % SLOTS
    least, greatest = network.get_buffer(SETTLED).mul_(1 - FADING)
    least.scatter_reduce_(0, slots, (lows * is_settled).amin(dim=(0, 1)).to(least), "amin")
    greatest.scatter_reduce_(0, slots, (highs * is_settled).amax(dim=(0, 1)).to(least), "amax")


def is_outgrown(network: nn.Module, channels: int) -> Tensor:
    """Return for each channel whether its data outgrows the settled range."""
    low, high, _ = range_buffer(network, channels)
    slots = torch.arange(channels, device=low.device) % SLOTS
    least, greatest = network.get_buffer(SETTLED)[:, slots]
    beyond: Tensor = torch.maximum(least - low, high - greatest)
    return beyond.gt(OUTGROWN * (greatest - least))


class FreeRollout(NamedTuple):
    """One rollout of a model.

    Attributes:
        network: The model's.
        step: Advances states with it.
        low: The least value of each channel in the data.
        high: The greatest.
        scale: The unit of each channel's loss, to broadcast with a state.
        is_growing: Whether the data shows that of each channel; see `is_outgrown`.
    """

    network: nn.Module
    step: Step
    low: Tensor
    high: Tensor
    scale: Tensor | float
    is_growing: Tensor | bool = False

    def loss(self, start: Tensor, steps: int) -> Tensor | None:
        """Return the mean RMS excess of a rollout from one state, or None if it is sound."""
        strayed = self._strayed_states(start, steps)
        if not strayed:
            return None
        chosen = torch.linspace(0, len(strayed) - 1, TRAINED_STATES).long().tolist()
        state, excesses = torch.cat([strayed[i] for i in chosen]), []
        for _ in range(TRAINED_STEPS):
            state = self.step(self.network, state)
            excesses.append((self._excess(state, MARGIN) / self.scale).flatten(1))
        norms: Tensor = torch.linalg.vector_norm(torch.cat(excesses), dim=1)
        return norms.mean() / math.sqrt(excesses[0].shape[1])

    def _strayed_states(self, start: Tensor, steps: int) -> list[Tensor]:
        """Return the states that lead to an excess within a few steps, unless the field grows."""
        recent, strayed, moments = [start], [], []
        for state, own_moments, has_strayed in self._states(start, steps):
            moments.append(own_moments)
            if has_strayed:
                strayed.append(recent[0])
            recent = [*recent, state][-TRAINED_STEPS:]
        is_outside = self._excess(recent[-1], MARGIN)[0].flatten(1).any(dim=1)
        return [] if self._grows(torch.stack(moments), is_outside) else strayed

    def _states(self, state: Tensor, steps: int) -> Iterator[tuple[Tensor, Tensor, bool]]:
        """Yield each state, its moments and whether it has an excess, up to the first that is lost.

        Until the host learns of that one, its step is repeated, so the network never gets it.
        """
        advance = partial(captured(FreeRollout._advance), self)
        state = state.clone(memory_format=torch.contiguous_format)
        for first in range(0, steps, STEPS_PER_READ):
            found = []
            for _ in range(min(STEPS_PER_READ, steps - first)):
                # The next replay of a CUDA graph overwrites its results.
                state, *results = [one.detach().clone() for one in infer(partial(advance, state))]
                found.append(results)
            states, moments, flags = zip(*found, strict=True)
            for i, (has_strayed, ends) in enumerate(torch.stack(flags).tolist()):
                yield states[i], moments[i], has_strayed
                if ends:
                    return

    def _advance(self, state: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor]:
        """Return the state to go on from, the next state, its moments, and its two flags."""
        following = self.step(self.network, state).detach().contiguous()
        is_lost = self._excess(following, LOST_MARGIN).any()
        flags = torch.stack([self._excess(following, MARGIN).any(), is_lost])
        cells = self._newest(following)[0].flatten(1)
        moments = torch.stack([cells.mean(dim=1), cells.var(dim=1, correction=0)])
        return torch.where(is_lost, state, following), following, moments, flags

    def _grows(self, moments: Tensor, is_outside: Tensor) -> bool:
        """Return whether the variance of all channels, or each channel that is outside, grows."""
        if len(moments) < 2 * GROWTH_BLOCKS:  # too short to tell
            return True
        blocks = torch.stack([block.mean(dim=0) for block in moments.tensor_split(GROWTH_BLOCKS)])
        mean_gains, variance_gains = blocks.diff(dim=0).unbind(1)
        drift = mean_gains.sum(dim=0)
        is_far = drift.abs() > MARGIN * (self.high - self.low)
        drifts = is_far & (mean_gains * drift > 0).all(dim=0)
        grows = drifts | (variance_gains > 0).all(dim=0) | self.is_growing
        is_explained = is_outside.any() and grows[is_outside].all()
        return bool(is_explained or (variance_gains.sum(dim=1) > 0).all())

    def _newest(self, state: Tensor) -> Tensor:
        return state[:, -len(self.low) :]

    def _excess(self, state: Tensor, margin: float) -> Tensor:
        low, high = (end.reshape(-1, *[1] * (state.ndim - 2)) for end in (self.low, self.high))
        frame, width = self._newest(state), high - low
        has_range = width > ROUNDING * width.max()  # a constant channel sets no scale for an excess
        return has_range * (frame - frame.clamp(low - margin * width, high + margin * width))

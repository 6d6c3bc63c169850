"""Teach a next-step model to damp its errors in states that are stronger than its data.

A long rollout can reach such states, and no sample says what the model should do there. The loss is
therefore the distance between two of its own predictions, from one state with and without noise.
It does not pull the state itself back, so a field may still outgrow its data.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from learners.data.inputs import VALID
from workflow.data.windows.steps import INPUT, TARGET

MOST_GAIN = 2.5  # of a state's deviation from the mean of the data
NOISE_LEVEL = 8.0  # times the model's own error; see `relative_amplitude`


def draw_gain(generator: torch.Generator) -> Tensor:
    """Return the factor by which a state is amplified, as a scalar on the CPU."""
    return torch.tensor(1 + (MOST_GAIN - 1) * float(torch.rand((), generator=generator)))


def surviving_noise(
    predict: Callable[[dict[str, Tensor]], Tensor],
    arrays: Mapping[str, Tensor],
    noise: Tensor,
    gain: Tensor,
) -> Tensor:
    """Return the RMS effect of noise on a step from the amplified first state of a batch.

    Args:
        predict: Gives the next frame from the arrays of one step, in the unit of the result.
        arrays: Those of the batch.
        noise: For the frames with which the input begins, (1, history x channels, *grid).
        gain: From `draw_gain`.
    """
    pair = {name: torch.cat([array[:1], array[:1]]) for name, array in arrays.items()}
    frames, given = pair[INPUT].tensor_split([noise.shape[1]], dim=1)
    if INPUT + VALID in pair:
        noise = noise * pair[INPUT + VALID][:1, : noise.shape[1]]
    frames = gain * frames + torch.cat([torch.zeros_like(noise), noise])
    clean, noisy = predict(pair | {INPUT: torch.cat([frames, given], dim=1)})
    effect = noisy - clean
    if TARGET + VALID in pair:
        effect = effect * pair[TARGET + VALID][0]
    norm: Tensor = torch.linalg.vector_norm(effect)  # whose gradient at 0 is finite
    return norm / math.sqrt(effect.numel())

"""Linear heads that give a stage a loss of its own (GLEAM; Ozturkler et al., arXiv 2207.08393)."""

from __future__ import annotations

import math
from collections.abc import Sequence

from torch import Tensor
from torch.nn import functional

MAX_FEATURES = 256  # an activation without the output's layout is pooled to this many


def head_shape(activation: Sequence[int], output: Sequence[int]) -> tuple[int, ...]:
    """Return the shape of the weights that map an activation to the model's output.

    The last input is the bias. The number of axes encodes the layout: 2 for features on the last
    axis, 3 for channels on a grid, and 4 for anything else.
    """
    same_axes = len(activation) == len(output) > 1 and activation[0] == output[0]
    if same_axes and activation[:-1] == output[:-1] and (len(output) == 2 or activation != output):
        return output[-1], activation[-1] + 1
    if same_axes and len(output) <= 5:
        return output[1], activation[1] + 1, 1
    features = math.prod(activation[1:] if activation[:1] == output[:1] else activation)
    return math.prod(output[1:]), min(MAX_FEATURES, features) + 1, 1, 1


def apply_head(head: Tensor, activation: Tensor, output: Sequence[int]) -> Tensor:
    """Predict a tensor of shape `output` from an activation."""
    weight, bias = head.flatten(1)[:, :-1], head.flatten(1)[:, -1]
    x = (activation.real + activation.imag if activation.is_complex() else activation).float()
    if head.ndim == 2:
        return functional.linear(x, weight, bias)
    if head.ndim == 3:
        x = functional.linear(x.movedim(1, -1), weight, bias).movedim(-1, 1)
        return x if x.shape == output else functional.interpolate(x, size=tuple(output[2:]))
    batch = output[0]
    x = x.movedim(x.shape.index(batch), 0) if batch in x.shape else x
    x = x.reshape(1 if x.numel() % batch else batch, -1).expand(batch, -1)
    x = functional.adaptive_avg_pool1d(x, weight.shape[1])
    return functional.linear(x, weight, bias).view(*output)

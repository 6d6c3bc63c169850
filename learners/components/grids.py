"""What the built-in networks for fields on a grid share: their checks and their convolutions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from learners.runtime.tracing import is_traced
from workflow.errors import ConfigError

CONVOLUTIONS = {1: nn.Conv1d, 2: nn.Conv2d, 3: nn.Conv3d}


class _OnOneDnn(nn.modules.conv._ConvNd):
    """For one sample with few rows, PyTorch would choose a kernel up to ten times slower."""

    def forward(self, x: Tensor) -> Tensor:
        is_plain = x.dtype == torch.float32 and not torch.is_autocast_enabled("cpu")
        if not (x.is_cpu and is_plain) or is_traced([x]):
            return self._conv_forward(x, self.weight, self.bias)
        layout: Any = self.padding, self.stride, self.dilation, self.groups
        return torch.mkldnn_convolution(x, self.weight, self.bias, *layout)


class Conv2d(_OnOneDnn, nn.Conv2d):
    pass


class Conv3d(_OnOneDnn, nn.Conv3d):
    pass


FAST_CONVOLUTIONS = {1: nn.Conv1d, 2: Conv2d, 3: Conv3d}  # for inputs that bring their own halo


def periodic_flags(network: str, periodic: bool | Sequence[bool], dimensions: int) -> list[bool]:
    """Return one flag for each axis. Raise ConfigError if either setting is invalid."""
    if dimensions not in CONVOLUTIONS:
        raise ConfigError(f"{network}.dimensions must be 1, 2 or 3, got {dimensions}.")
    wraps = [*periodic] if isinstance(periodic, Sequence) else [periodic] * dimensions
    if len(wraps) != dimensions or not all(flag in (True, False) for flag in wraps):
        raise ConfigError(
            f"{network}.periodic must be true, false or a list of {dimensions} such values, one "
            f"per axis, got {periodic!r}."
        )
    return wraps


def check_fields(network: str, fields: Tensor, channels: int, dimensions: int) -> None:
    """Raise ConfigError unless the fields are (batch, channels, *grid)."""
    if fields.ndim != dimensions + 2 or fields.shape[1] != channels:
        raise ConfigError(
            f"{network} expects {channels} input channels on a {dimensions}-D grid, but a sample "
            f"has shape {tuple(fields.shape[1:])}. Set channels, history, extra_channels and "
            "dimensions to match."
        )

"""A small U-Net (Ronneberger, Fischer and Brox 2015) for fields in one to three dimensions."""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor, nn

from workflow.errors import ConfigError

CONVOLUTIONS = {1: nn.Conv1d, 2: nn.Conv2d, 3: nn.Conv3d}


class UNet(nn.Module):
    """Predict the next frame as the latest input frame plus a correction, on a grid of any size.

    The correction starts at zero. One convolution bypasses the nonlinear layers, which makes linear
    dynamics easy to learn.

    Args:
        channels: Channels of one frame, and of the output.
        history: Frames at the start of the input. With 0, nothing is added to the correction.
        extra_channels: Input channels after the frames, such as parameters.
        dimensions: Axes of the grid.
        width: Features at full resolution; they double with each level.
        levels: Number of times that the resolution is halved.
        periodic: Wrap around at the edges, instead of repeating the outermost cells.
        bias: Without biases the output is proportional to the amplitude of the input, which suits
            fields that grow by orders of magnitude.

    Attributes:
        adds_input: If False, the output is only the correction.
    """

    def __init__(
        self,
        channels: int,
        *,
        history: int = 1,
        extra_channels: int = 0,
        dimensions: int = 2,
        width: int = 16,
        levels: int = 2,
        periodic: bool = False,
        bias: bool = True,
    ) -> None:
        super().__init__()
        inputs = history * channels + extra_channels
        if dimensions not in CONVOLUTIONS:
            raise ConfigError(f"UNet.dimensions must be 1, 2 or 3, got {dimensions}.")
        if min(channels, inputs, width) < 1 or min(history, extra_channels, levels) < 0:
            raise ConfigError(
                "UNet needs an input channel, channels and width of at least 1, and no negative "
                "history, extra_channels or levels."
            )
        self._inputs, self._dimensions = inputs, dimensions
        self._latest = slice((history - 1) * channels, history * channels)
        self.adds_input = history > 0
        conv = partial(
            CONVOLUTIONS[dimensions],
            kernel_size=3,
            padding=1,
            padding_mode="circular" if periodic else "replicate",
            bias=bias,
        )
        widths = [width * 2**level for level in range(levels)]
        self.first = conv(inputs, width)
        self.down = nn.ModuleList(conv(w, 2 * w, stride=2) for w in widths)
        self.up = nn.ModuleList(conv(3 * w, w) for w in reversed(widths))
        self.last = conv(width + inputs, channels)
        self.activation = nn.LeakyReLU(0.1)
        for parameter in self.last.parameters():
            nn.init.zeros_(parameter)

    def forward(self, fields: Tensor) -> Tensor:
        """Map (batch, input channels, *grid) to (batch, channels, *grid)."""
        if fields.ndim != self._dimensions + 2 or fields.shape[1] != self._inputs:
            raise ConfigError(
                f"UNet expects {self._inputs} input channels on a {self._dimensions}-D grid, but a "
                f"sample has shape {tuple(fields.shape[1:])}. Set channels, history, "
                "extra_channels and dimensions to match."
            )
        x, skips = self.activation(self.first(fields)), []
        for down in self.down:
            skips.append(x)
            x = self.activation(down(x))
        for up, skip in zip(self.up, reversed(skips), strict=True):
            x = nn.functional.interpolate(x, size=skip.shape[2:])
            x = self.activation(up(torch.cat([x, skip], dim=1)))
        correction: Tensor = self.last(torch.cat([x, fields], dim=1))
        return fields[:, self._latest] + correction if self.adds_input else correction

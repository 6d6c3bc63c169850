"""A small U-Net (Ronneberger, Fischer and Brox 2015) for fields in one to three dimensions."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Literal

import torch
from torch import Tensor, nn

from learners.components.grids import CONVOLUTIONS, check_fields, periodic_flags
from workflow.data.abilities.network_traits import NetworkTraits
from workflow.errors import ConfigError
from workflow.migrations.modules import current_module

FUNCTIONS = {1: nn.functional.conv1d, 2: nn.functional.conv2d, 3: nn.functional.conv3d}
LEARNING_RATE = 0.08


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
        periodic: Wrap around at the edges, instead of repeating the outermost cells. A list
            has one entry per axis, in array order.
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
        periodic: bool | Sequence[bool] = False,
        bias: bool = True,
    ) -> None:
        super().__init__()
        inputs = history * channels + extra_channels
        wraps = periodic_flags("UNet", periodic, dimensions)
        if min(channels, inputs, width) < 1 or min(history, extra_channels, levels) < 0:
            raise ConfigError(
                "UNet needs an input channel, channels and width of at least 1, and no negative "
                "history, extra_channels or levels."
            )
        self.periodic = wraps
        # A convolution pads all of its axes in one way.
        self._mixed_edges = wraps if any(wraps) and not all(wraps) else []
        self._inputs, self._dimensions = inputs, dimensions
        self._latest = slice((history - 1) * channels, history * channels)
        self.adds_input = history > 0
        mode: Literal["circular", "replicate"] = "circular" if all(wraps) else "replicate"
        conv = partial(
            CONVOLUTIONS[dimensions],
            kernel_size=3,
            padding=0 if self._mixed_edges else 1,
            padding_mode="zeros" if self._mixed_edges else mode,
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

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(current_module("UNet", state))  # type: ignore[no-untyped-call]

    @property
    def traits(self) -> NetworkTraits:
        stride = 2 ** len(self.down)
        is_own = type(self).forward is UNet.forward  # a subclass may see further
        return NetworkTraits(
            adds_input=self.adds_input,
            learning_rate=LEARNING_RATE,
            rate_follows_batch=True,
            reach=2 + 3 * (stride - 1) if is_own else None,
            stride=stride,
            periodic=self.periodic,
            takes_periodic=is_own,
        )

    def forward(self, fields: Tensor, periodic: Sequence[bool] | None = None) -> Tensor:
        """Map (batch, input channels, *grid) to (batch, channels, *grid).

        `periodic` replaces that setting for one call.
        """
        check_fields("UNet", fields, self._inputs, self._dimensions)

        def convolve(layer: Any, x: Tensor) -> Any:
            if periodic is None:
                return layer(_padded(x, self._mixed_edges))
            function = FUNCTIONS[self._dimensions]
            return function(_padded(x, periodic), layer.weight, layer.bias, layer.stride)

        x, skips = self.activation(convolve(self.first, fields)), []
        for down in self.down:
            skips.append(x)
            x = self.activation(convolve(down, x))
        for up, skip in zip(self.up, reversed(skips), strict=True):
            x = torch.cat([nn.functional.interpolate(x, size=skip.shape[2:]), skip], dim=1)
            x = self.activation(convolve(up, x))
        correction: Tensor = convolve(self.last, torch.cat([x, fields], dim=1))
        return fields[:, self._latest] + correction if self.adds_input else correction


def _padded(x: Tensor, periodic: Sequence[bool]) -> Tensor:
    """Add a cell at both edges of each of these axes."""
    for axis, wraps in enumerate(periodic, 2):
        leading = (slice(None),) * axis
        first, last = x[(*leading, slice(1))], x[(*leading, slice(-1, None))]
        x = torch.cat([last, x, first] if wraps else [first, x, last], dim=axis)
    return x

"""A network of gated, dilated convolutions for fields in one to three dimensions."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

from learners.components.grids import CONVOLUTIONS, check_fields, periodic_flags
from workflow.data.abilities.network_traits import NetworkTraits
from workflow.errors import ConfigError

LEARNING_RATE = 0.03
LONGEST_REACH = 2**12


class GatedNet(nn.Module):
    """Predict the next frame as the latest input frame plus a correction, on a grid of any size.

    Each layer multiplies two features, as the terms of most PDEs do (Dauphin et al. 2017). Its
    stencil is twice as wide as the one before (Yu and Koltun 2016). Nothing is strided, so a
    shifted input gives a shifted output. The correction starts at zero, and one convolution
    bypasses the gates.

    Args:
        channels: Channels of one frame, and of the output.
        history: Frames at the start of the input. With 0, nothing is added to the correction.
        extra_channels: Input channels after the frames, such as parameters.
        dimensions: Axes of the grid.
        width: Features of each cell.
        reach: Cells that it sees to each side, at least. It sees 3, 4, 6, 10, 18, 34 or more, and
            each of these steps adds a layer.
        periodic: Wrap around at the edges, instead of repeating the outermost cells. A list
            has one entry per axis, in array order.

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
        reach: int = 10,
        periodic: bool | Sequence[bool] = False,
    ) -> None:
        super().__init__()
        self.periodic = periodic_flags("GatedNet", periodic, dimensions)
        inputs = history * channels + extra_channels
        if min(channels, inputs, width) < 1 or min(history, extra_channels) < 0:
            raise ConfigError(
                "GatedNet needs an input channel, channels and width of at least 1, and no "
                "negative history or extra_channels."
            )
        if not 1 <= reach <= LONGEST_REACH:
            raise ConfigError(f"GatedNet.reach must be 1 to {LONGEST_REACH} cells, got {reach}.")
        self._inputs = inputs
        self._latest = slice((history - 1) * channels, history * channels)
        self.adds_input = history > 0
        doublings = (max(3, reach) - 3).bit_length()
        self._dilations = [*(2**layer for layer in range(doublings)), 1]
        conv = CONVOLUTIONS[dimensions]
        self.first = conv(inputs, width, 3)
        self.layers = nn.ModuleList(conv(width, 2 * width, 3, dilation=d) for d in self._dilations)
        self.last = conv(width + inputs, channels, 3)
        for parameter in self.last.parameters():
            nn.init.zeros_(parameter)

    @property
    def traits(self) -> NetworkTraits:
        is_own = type(self).forward is GatedNet.forward  # a subclass may see further
        return NetworkTraits(
            adds_input=self.adds_input,
            learning_rate=LEARNING_RATE,
            reach=2 + sum(self._dilations) if is_own else None,
            periodic=self.periodic,
            takes_periodic=is_own,
        )

    def forward(self, fields: Tensor, periodic: Sequence[bool] | None = None) -> Tensor:
        """Map (batch, input channels, *grid) to (batch, channels, *grid).

        `periodic` replaces that setting for one call.
        """
        check_fields("GatedNet", fields, self._inputs, len(self.periodic))
        wraps = self.periodic if periodic is None else periodic
        x = self.first(_with_halo(fields, 1, wraps))
        for layer, dilation in zip(self.layers, self._dilations, strict=True):
            x = x + nn.functional.glu(layer(_with_halo(x, dilation, wraps)), dim=1)
        correction: Tensor = self.last(_with_halo(torch.cat([x, fields], dim=1), 1, wraps))
        return fields[:, self._latest] + correction if self.adds_input else correction


def _with_halo(x: Tensor, cells: int, periodic: Sequence[bool]) -> Tensor:
    """Add so many cells at both edges of each axis, which may be shorter than that."""
    for axis, wraps in enumerate(periodic, 2):
        leading = (slice(None),) * axis
        if wraps:
            around = torch.arange(-cells, cells, device=x.device)
            length = around.new_full((), x.shape[axis])  # as a tensor, which ONNX keeps variable
            halos = x.index_select(axis, around % length)
            before, after = halos.narrow(axis, 0, cells), halos.narrow(axis, cells, cells)
        else:
            sizes = [cells if other == axis else -1 for other in range(x.ndim)]
            before = x[(*leading, slice(1))].expand(sizes)
            after = x[(*leading, slice(-1, None))].expand(sizes)
        x = torch.cat([before, x, after], dim=axis)
    return x

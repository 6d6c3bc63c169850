"""A network of gated, dilated convolutions for fields in one to three dimensions."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor, nn

from learners.components.folding import in_blocks
from learners.components.grids import FAST_CONVOLUTIONS, check_fields, periodic_flags
from learners.components.stencils import Stencil, apply_stencils, has_channels_last
from workflow.data.abilities.network_traits import NetworkTraits
from workflow.errors import ConfigError

LEARNING_RATE = 0.03
LONGEST_REACH, LARGEST_FOLD = 2**12, 16


class GatedNet(nn.Module):
    """Predict the next frame as the latest input frame plus a correction, on a grid of any size.

    Each layer multiplies two features, as the terms of most PDEs do (Dauphin et al. 2017). Its
    stencil is twice as wide as the one before (Yu and Koltun 2016). Without `fold`, a shifted
    input gives a shifted output. The correction starts at zero, and one convolution bypasses the
    gates.

    Args:
        channels: Channels of one frame, and of the output.
        history: Frames at the start of the input. With 0, nothing is added to the correction.
        extra_channels: Input channels after the frames, such as parameters.
        dimensions: Axes of the grid.
        width: Features of each cell, or of each block of `fold`.
        reach: Cells that it sees to each side, at least. It sees 3, 4, 6, 10, 18, 34 or more
            cells or blocks, and each of these steps adds a layer.
        periodic: Wrap around at the edges, instead of repeating the outermost cells. A list
            has one entry per axis, in array order.
        fold: Treat blocks of so many cells along each axis as one cell with more channels. That
            divides the cost by the cells of a block, and suits smooth fields. The grid need not
            be a multiple of the block.

    Attributes:
        adds_input: If False, the output is only the correction.
    """

    _fold = 1  # of a module that was pickled without it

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
        fold: int = 1,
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
        if fold not in range(1, LARGEST_FOLD + 1):
            raise ConfigError(f"GatedNet.fold must be 1 to {LARGEST_FOLD} cells, got {fold!r}.")
        self._inputs = inputs
        self._latest = slice((history - 1) * channels, history * channels)
        self.adds_input = history > 0
        self._fold = fold
        doublings = (max(3, math.ceil(reach / fold)) - 3).bit_length()
        self._dilations = [*(2**layer for layer in range(doublings)), 1]
        conv, cells = FAST_CONVOLUTIONS[dimensions], fold**dimensions
        self.first = conv(cells * inputs, width, 3)
        self.layers = nn.ModuleList(conv(width, 2 * width, 3, dilation=d) for d in self._dilations)
        self.last = conv(width + cells * inputs, cells * channels, 3)
        for parameter in self.last.parameters():
            nn.init.zeros_(parameter)

    @property
    def _reach(self) -> int:
        """In blocks."""
        return 2 + sum(self._dilations)

    @property
    def traits(self) -> NetworkTraits:
        is_own = type(self).forward is GatedNet.forward  # a subclass may see further
        return NetworkTraits(
            adds_input=self.adds_input,
            learning_rate=LEARNING_RATE,
            reach=(self._reach + 1) * self._fold - 1 if is_own else None,
            stride=self._fold,
            periodic=self.periodic,
            takes_periodic=is_own,
            bounds_memory=is_own,
        )

    def forward(self, fields: Tensor, periodic: Sequence[bool] | None = None) -> Tensor:
        """Map (batch, input channels, *grid) to (batch, channels, *grid).

        `periodic` replaces that setting for one call.
        """
        check_fields("GatedNet", fields, self._inputs, len(self.periodic))
        wraps = self.periodic if periodic is None else periodic
        stencils = [
            Stencil(partial(_convolved, self.first), 1),
            *(
                Stencil(partial(_gated, layer), d)
                for layer, d in zip(self.layers, self._dilations, strict=True)
            ),
            Stencil(partial(_convolved, self.last), 1, takes_fields=True),
        ]
        layers = partial(apply_stencils, stencils, periodic=wraps)
        correction = in_blocks(layers, fields, fold=self._fold, reach=self._reach, periodic=wraps)
        return fields[:, self._latest] + correction if self.adds_input else correction


def _convolved(layer: nn.Module, padded: Tensor, inner: Tensor) -> Tensor:
    output: Tensor = layer(padded)
    return output


def _gated(layer: nn.Module, padded: Tensor, inner: Tensor) -> Tensor:
    both = layer(padded)
    if not has_channels_last(both):
        return inner + nn.functional.glu(both, dim=1)
    # The sigmoid of all channels is then contiguous, and five times as fast as that of the gates.
    width = inner.shape[1]
    return torch.addcmul(inner, both[:, :width], both.sigmoid()[:, width:])

"""A network that treats each cell of a grid, or each row of a table, on its own."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from learners.runtime.tracing import is_traced
from workflow.data.abilities.network_traits import NetworkTraits
from workflow.errors import ConfigError

BLOCK = 2**16  # features that a CPU predicts at once, so that they stay in its cache
LEARNING_RATE = 0.02


class CellNet(nn.Module):
    """Predict a local step as the latest state plus a correction, with gated linear layers.

    The correction starts at zero.

    Args:
        channels: Channels of one state, and of the output.
        history: States at the start of the input. With 0, nothing is added to the correction.
        extra_channels: Input channels after the states, such as parameters.
        width: Features of each cell.
        layers: The number of gated layers.

    Attributes:
        adds_input: If False, the output is only the correction.
    """

    def __init__(
        self,
        channels: int,
        *,
        history: int = 1,
        extra_channels: int = 0,
        width: int = 64,
        layers: int = 3,
    ) -> None:
        super().__init__()
        self._inputs = history * channels + extra_channels
        if min(channels, self._inputs, width, layers) < 1 or min(history, extra_channels) < 0:
            raise ConfigError(
                "CellNet needs an input channel, channels, width and layers of at least 1, and no "
                "negative history or extra_channels."
            )
        self._latest = slice((history - 1) * channels, history * channels)
        self.adds_input = history > 0
        self.first = nn.Linear(self._inputs, 2 * width)
        self.layers = nn.ModuleList(nn.Linear(width, 2 * width) for _ in range(layers - 1))
        self.last = nn.Linear(width, channels)
        for parameter in self.last.parameters():
            nn.init.zeros_(parameter)

    @property
    def traits(self) -> NetworkTraits:
        is_own = type(self).forward is CellNet.forward  # a subclass may see further
        return NetworkTraits(
            adds_input=self.adds_input, learning_rate=LEARNING_RATE, reach=0 if is_own else None
        )

    def forward(self, fields: Tensor) -> Tensor:
        """Map (batch, input channels, *grid) to (batch, channels, *grid)."""
        if fields.ndim < 2 or fields.shape[1] != self._inputs:
            raise ConfigError(
                f"CellNet expects {self._inputs} input channels, but a sample has shape "
                f"{tuple(fields.shape[1:])}. Set channels, history and extra_channels to match."
            )
        cells = torch.movedim(fields, 1, -1).contiguous()
        if torch.is_grad_enabled() or is_traced([fields]) or not fields.is_cpu:
            correction = self._of_cells(cells)
        else:
            blocks = torch.split(cells.flatten(0, -2), max(1, BLOCK // self.first.out_features))
            rows = torch.cat([*map(self._of_cells, blocks)])
            correction = torch.unflatten(rows, 0, cells.shape[:-1])
        correction = torch.movedim(correction, -1, 1)
        return fields[:, self._latest] + correction if self.adds_input else correction

    def _of_cells(self, cells: Tensor) -> Tensor:
        features = nn.functional.glu(self.first(cells))
        for layer in self.layers:
            features = features + nn.functional.glu(layer(features))
        correction: Tensor = self.last(features)
        return correction

"""A small message-passing network (Pfaff et al. 2021) for values on the nodes of a mesh."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from workflow.errors import ConfigError


class GraphNetwork(nn.Module):
    """Predict the next node values as the latest ones plus a correction, which starts at zero.

    Messages depend on the differences of features and positions along an edge. The unit of length
    is the mesh's mean edge length.

    Args:
        channels: Channels of one frame, and of the output.
        history: Frames at the start of the input.
        extra_channels: Input channels after the frames.
        dimensions: Axes of the positions.
        width: Features per node and per message.
        layers: Rounds of message passing.
    """

    adds_input = True  # `Supervised` adds it instead if it predicts the change

    def __init__(
        self,
        channels: int,
        *,
        history: int = 1,
        extra_channels: int = 0,
        dimensions: int = 3,
        width: int = 32,
        layers: int = 2,
    ) -> None:
        super().__init__()
        if min(channels, history, dimensions, width, layers) < 1 or extra_channels < 0:
            raise ConfigError("GraphNetwork needs positive sizes, and no negative extra_channels.")
        self._latest = slice((history - 1) * channels, history * channels)
        self.first = nn.Linear(history * channels + extra_channels, width)
        self.messages = nn.ModuleList(_mlp(width + dimensions + 1, width) for _ in range(layers))
        self.updates = nn.ModuleList(_mlp(2 * width, width) for _ in range(layers))
        self.last = nn.Linear(width, channels)
        for parameter in self.last.parameters():
            nn.init.zeros_(parameter)

    def forward(self, values: Tensor, positions: Tensor, edges: Tensor) -> Tensor:
        """Return (batch, channels, nodes).

        Args:
            values: (batch, input channels, nodes).
            positions: (batch, dimensions, nodes).
            edges: (batch, 2, edges) node indices.
        """
        source, target = (ends[..., None] for ends in edges.long().unbind(1))

        def along_edges(nodes: Tensor) -> Tensor:
            size = (-1, -1, nodes.shape[-1])
            return nodes.gather(1, source.expand(size)) - nodes.gather(1, target.expand(size))

        vectors = along_edges(positions.mT)
        lengths = vectors.norm(dim=-1, keepdim=True)
        geometry = torch.cat([vectors, lengths], dim=-1) / lengths.mean(dim=1, keepdim=True)
        x = self.first(values.mT)
        degrees = torch.zeros_like(x[..., :1]).scatter_add(1, target, torch.ones_like(lengths))
        for message, update in zip(self.messages, self.updates, strict=True):
            sent = message(torch.cat([along_edges(x), geometry], dim=-1))
            received = torch.zeros_like(x).scatter_add(1, target.expand_as(sent), sent)
            x = x + update(torch.cat([x, received / degrees.clamp(min=1)], dim=-1))
        correction: Tensor = self.last(x).mT
        return values[:, self._latest] + correction if self.adds_input else correction


def _mlp(inputs: int, width: int) -> nn.Module:
    return nn.Sequential(nn.Linear(inputs, width), nn.SiLU(), nn.Linear(width, width))

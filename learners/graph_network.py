"""A small message-passing network (Pfaff et al. 2021) for values on the nodes of a mesh."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor, nn

from workflow.data.abilities.network_traits import NetworkTraits
from workflow.errors import ConfigError
from workflow.migrations.modules import current_module

LAYERS = 2
LEARNING_RATE = 0.03
CHUNK = 2**14  # edges or nodes at a time on a CPU, whose cache then holds the messages
GPU_CHUNK = 2**20


class GraphNetwork(nn.Module):
    """Predict the next node values as the latest ones plus a correction, which starts at zero.

    Messages depend on the differences of features and positions along an edge. The unit of length
    is the mesh's mean edge length. Without gradients, a large mesh is computed in chunks, so that
    memory is needed only for the nodes' features of one sample.

    Args:
        channels: Channels of one frame, and of the output.
        history: Frames at the start of the input. With 0, there is nothing to correct.
        extra_channels: Input channels after the frames.
        dimensions: Axes of the positions.
        width: Features per node and per message.
        layers: Rounds of message passing.
        pooled: Return the mean over the nodes, (batch, channels), for numbers such as a drag.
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
        layers: int = LAYERS,
        pooled: bool = False,
    ) -> None:
        super().__init__()
        if (
            min(channels, history + extra_channels, dimensions, width, layers) < 1
            or min(history, extra_channels) < 0
        ):
            raise ConfigError("GraphNetwork needs positive sizes, and no negative extra_channels.")
        self._dimensions = dimensions
        self._pooled = pooled
        if not history:
            self.adds_input = False
        self._latest = slice((history - 1) * channels, history * channels)
        self.first = nn.Linear(history * channels + extra_channels, width)
        self.messages = nn.ModuleList(_mlp(width + dimensions + 1, width) for _ in range(layers))
        self.updates = nn.ModuleList(_mlp(2 * width, width) for _ in range(layers))
        self.last = nn.Linear(width, channels)
        for parameter in self.last.parameters():
            nn.init.zeros_(parameter)

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(current_module("GraphNetwork", state))  # type: ignore[no-untyped-call]

    @property
    def traits(self) -> NetworkTraits:
        return NetworkTraits(
            adds_input=self.adds_input, learning_rate=LEARNING_RATE, reach=math.inf
        )

    def forward(
        self, values: Tensor, positions: Tensor, edges: Tensor, edge_length: Tensor | None = None
    ) -> Tensor:
        """Return (batch, channels, nodes).

        Args:
            values: (batch, input channels, nodes).
            positions: (batch, dimensions, nodes).
            edges: (batch, 2, edges) node indices.
            edge_length: (batch, 1), the mean of the whole mesh if this is only a part of it.
        """
        chunk = CHUNK if values.is_cpu else GPU_CHUNK
        is_traced = torch.compiler.is_compiling() or torch.jit.is_tracing()  # type: ignore[attr-defined, no-untyped-call]
        if not is_traced:
            self._check_sizes(values, positions)
        is_recorded = torch.is_grad_enabled() or is_traced
        if is_recorded or edge_length is not None or edges.shape[-1] <= chunk:
            correction = self._at_once(values.mT, positions.mT, edges, edge_length).mT
        else:
            samples = zip(values.mT, positions.mT, edges, strict=True)
            correction = torch.stack([self._in_chunks(*sample, chunk).T for sample in samples])
        if self._pooled:
            return correction.mean(dim=-1)
        return values[:, self._latest] + correction if self.adds_input else correction

    def _check_sizes(self, values: Tensor, positions: Tensor) -> None:
        axes = positions.shape[1]
        if self._dimensions not in (None, axes):
            raise ConfigError(
                f"GraphNetwork expects a {self._dimensions}-D mesh, but this one is {axes}-D. "
                f"Set dimensions: {axes} in its arguments."
            )
        if values.shape[1] != self.first.in_features:
            raise ConfigError(
                f"GraphNetwork expects {self.first.in_features} input channels, but a sample has "
                f"{values.shape[1]}. Set its channels, history and extra_channels to match."
            )

    def _at_once(
        self, values: Tensor, positions: Tensor, edges: Tensor, edge_length: Tensor | None
    ) -> Tensor:
        """Return the correction. Values, positions and the result are (batch, nodes, ...)."""
        source, target = (ends[..., None] for ends in edges.long().unbind(1))

        def along_edges(nodes: Tensor) -> Tensor:
            size = (-1, -1, nodes.shape[-1])
            return nodes.gather(1, source.expand(size)) - nodes.gather(1, target.expand(size))

        vectors = along_edges(positions)
        lengths = vectors.norm(dim=-1, keepdim=True)
        unit = lengths.mean(dim=1) if edge_length is None else edge_length
        geometry = torch.cat([vectors, lengths], dim=-1) / unit[:, None]
        x = self.first(values)
        degrees = torch.zeros_like(positions[..., :1])
        degrees = degrees.scatter_add(1, target, torch.ones_like(lengths))
        for message, update in zip(self.messages, self.updates, strict=True):
            sent = message(torch.cat([along_edges(x), geometry], dim=-1))
            received = torch.zeros_like(x).scatter_add(1, target.expand_as(sent), sent)
            x = x + update(torch.cat([x, received / degrees.clamp(min=1)], dim=-1))
        correction: Tensor = self.last(x)
        return correction

    def _in_chunks(self, values: Tensor, positions: Tensor, edges: Tensor, chunk: int) -> Tensor:
        """Like `_at_once` for one sample. All chunks finish a layer before the next one begins."""
        parts = torch.split(edges.long(), chunk, dim=1)
        positions = positions.contiguous()

        def along_edges(nodes: Tensor, part: Tensor) -> Tensor:
            return nodes.index_select(0, part[0]) - nodes.index_select(0, part[1])

        degrees = torch.zeros_like(positions[:, 0])
        sums = []
        for part in parts:
            lengths = along_edges(positions, part).norm(dim=-1)
            degrees.index_add_(0, part[1], torch.ones_like(lengths))
            sums.append(lengths.sum())
        unit = torch.stack(sums).sum() / edges.shape[1]
        x = self.first(values)
        received = torch.empty_like(x)
        for message, update in zip(self.messages, self.updates, strict=True):
            received.zero_()
            for part in parts:
                vectors = along_edges(positions, part)
                geometry = torch.cat([vectors, vectors.norm(dim=-1, keepdim=True)], dim=-1) / unit
                sent = message(torch.cat([along_edges(x, part), geometry], dim=-1))
                received.index_add_(0, part[1], sent)
            received /= degrees.clamp(min=1)[:, None]
            for first in range(0, len(x), chunk):
                nodes = slice(first, first + chunk)
                x[nodes] += update(torch.cat([x[nodes], received[nodes]], dim=-1))
        correction: Tensor = self.last(x)
        return correction


def _mlp(inputs: int, width: int) -> nn.Module:
    return nn.Sequential(nn.Linear(inputs, width), nn.SiLU(), nn.Linear(width, width))

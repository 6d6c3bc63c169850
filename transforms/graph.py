"""The nodes and edges of an unstructured mesh, for graph networks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from transforms import meshes
from transforms.channel_normaliser import ChannelNormaliser
from transforms.fields import autoregressive_stage
from transforms.normalise import Float64, Moments
from workflow.errors import ConfigError
from workflow.protocols import Transform
from workflow.types import Array, Frame

MAX_NODES = 2**24  # float32 holds larger integers only approximately


@dataclass(frozen=True, kw_only=True)
class Graph:
    """Add "positions" (axes, nodes) and "edges" (2, edges) to the sample.

    Each edge is a pair of node indices, and appears in both directions. Later stages, such as
    `transforms.fields:NextStep`, can use the nodes' records as fields (channels, nodes).

    Attributes:
        points: A table of `source.layout.points` that has cells.
    """

    points: str = "mesh"

    def needs(self) -> tuple[str, ...]:
        edges = f"{self.points}_edges"
        return f"{self.points}/position", f"{edges}/source", f"{edges}/target"

    def makes(self) -> Mapping[str, None]:
        return {"positions": None, "edges": None}

    def defaults(self, chain: Sequence[Transform]) -> dict[str, Any]:
        step = autoregressive_stage(chain)
        use = f"{__name__}:GraphNormaliser"
        history = step.history if step else 0
        return {"transforms.normaliser": {"use": use, "history": history}}

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        if frame.box.tile and any(count > 1 for _, _, count in frame.box.tile):
            raise ConfigError("Graph needs the whole mesh. Remove source.tiles.")
        nodes = frame.particles[self.points]
        if nodes > MAX_NODES:
            raise ConfigError(f"Graph takes at most {MAX_NODES} nodes, got {nodes}.")
        position, *ends = self.needs()
        axes = np.stack([frame.arrays[path] for path in meshes.components(frame, [position])])
        made = {"positions": axes, "edges": np.stack([frame.arrays[end] for end in ends])}
        return replace(frame, arrays={**frame.arrays, **made})


@dataclass(frozen=True, kw_only=True)
class GraphNormaliser(ChannelNormaliser):
    """The default after `Graph`. It leaves "edges" alone, and gives all axes one unit of length."""

    def scale(self, name: str, stacked: Array, moments: Moments) -> tuple[Float64, Float64]:
        mean, std = super().scale(name, stacked, moments)
        if name == "edges":
            return np.zeros_like(mean), np.ones_like(std)
        if name == "positions":
            variance = np.max(moments[f"{name}/m2"] / moments[f"{name}/count"])
            return mean, np.full_like(std, np.sqrt(variance) or 1.0)
        return mean, std

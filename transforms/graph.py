"""The nodes and edges of an unstructured mesh, for graph networks."""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import numpy as np

from transforms import meshes
from transforms.channel_normaliser import ChannelNormaliser
from transforms.fields import NextStep, autoregressive_stage
from transforms.invalid_cells import inspect_fields
from transforms.neighbourhoods import EDGES, POSITIONS, NeighbourhoodSampler
from transforms.normalise import Float64, Moments
from workflow.data.abilities.model_abilities import ModelAttributes
from workflow.data.abilities.transform_abilities import PassesMessages, Sampler, supports
from workflow.data.contract import ArrayMeaning, Channel, DataContract
from workflow.data.contract.comparison import describe_mesh
from workflow.data.plugins import MAX_REPEATS
from workflow.data.protocols import Normaliser, Transform
from workflow.data.types import Array, Frame
from workflow.data.windows.steps import PRESCRIBED
from workflow.errors import ConfigError

MAX_NODES = 2**24  # float32 holds larger integers only approximately


@dataclass(frozen=True, kw_only=True)
class Graph:
    """Add "positions" (axes, nodes) and "edges" (2, edges) to the sample.

    Each edge is a pair of node indices, and appears in both directions. Later transforms, such as
    `transforms.fields:NextStep`, can use the nodes' records as fields (channels, nodes).

    Attributes:
        points: A table of `source.layout.points` that has cells.
        seeds: Train on so many random nodes of each sample and their neighbourhoods, instead of on
            the whole mesh. Later transforms then receive both arrays as float32.
        hops: For `seeds` with your own network: over how many edges its outputs reach.
        prescribed: Boundary conditions. For a predicted record, the records that are nonzero at the
            nodes where its values are known. It is invalid at those nodes, and its values there
            become the array "prescribed", which `NextStep` must list in `given`.
        constant_boundary: Fail if those values change during a simulation. `init` sets this, as it
            prescribes them only because they stay the same in its sample.
    """

    points: str = "mesh"
    seeds: int | None = None
    hops: int | None = None
    prescribed: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    constant_boundary: bool = False

    def __post_init__(self) -> None:
        if self.seeds is not None and self.seeds < 1:
            raise ConfigError(f"Graph.seeds must be at least 1, got {self.seeds}.")
        if self.hops is not None and not (self.seeds and 1 <= self.hops <= MAX_REPEATS):
            raise ConfigError(f"Graph.hops needs seeds, and must be 1 to {MAX_REPEATS}.")
        if not all(self.prescribed.values()):
            raise ConfigError("Graph.prescribed must list at least one record for each key.")

    def needs(self) -> tuple[str, ...]:
        edges = f"{self.points}_edges"
        markers = (marker for own in self.prescribed.values() for marker in own)
        boundary = dict.fromkeys([*self.prescribed, *markers])
        return f"{self.points}/position", f"{edges}/source", f"{edges}/target", *boundary

    def makes(self) -> Mapping[str, None]:
        return dict.fromkeys([POSITIONS, EDGES, *[PRESCRIBED] * bool(self.prescribed)])

    def describe_arrays(self, source: DataContract) -> Mapping[str, ArrayMeaning]:
        known = source.channels(sorted(self.prescribed))
        own = tuple(Channel(f"{PRESCRIBED} {channel.label}", channel.unit) for channel in known)
        return {PRESCRIBED: ArrayMeaning(own)} if own else {}

    def check_place(self, chain: Sequence[Transform]) -> None:
        later = (stage for stage in chain[chain.index(self) :] if isinstance(stage, NextStep))
        if self.prescribed and not any(PRESCRIBED in stage.given for stage in later):
            raise ConfigError(
                f"Graph.prescribed needs a later NextStep with '{PRESCRIBED}' in its `given`. "
                "Otherwise the model would not get the boundary values."
            )

    def repeated_arrays(self) -> tuple[str, ...]:
        return (POSITIONS, EDGES) if self.seeds else ()

    def batch_sampler(self, model: object, normaliser: Normaliser | None) -> Sampler | None:
        """Return the sampler for `seeds`. Raise ConfigError if its outputs could be inexact."""
        if self.seeds is None:
            return None
        attributes = ModelAttributes(model)
        inputs = attributes.inputs or ()
        target = attributes.target
        takes_graph = inputs[1:] == (POSITIONS, EDGES) and target not in inputs
        if not (supports(model, PassesMessages) and takes_graph):
            raise ConfigError(
                "Graph.seeds needs the model learners.supervised:Supervised, with inputs: [input, "
                "positions, edges] and another array as the target."
            )
        if normaliser is not None and (
            type(normaliser) is not GraphNormaliser or normaliser.arrays is not None
        ):
            raise ConfigError(
                "Graph.seeds needs GraphNormaliser for all arrays. Remove transforms.normaliser."
            )
        return NeighbourhoodSampler(
            seeds=self.seeds,
            hops=model.message_hops(self.hops) if self.hops else model.message_hops(),
            values=inputs[0],
            target=target,
            normaliser=normaliser,
        )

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
        # A later conversion would copy the stored mesh.
        made = self._mesh(frame, np.float32 if self.seeds else None)
        frame = replace(frame, connectivity=1 + zlib.crc32(made[EDGES].data))
        # Summaries are of the whole records, so that prescribed nodes are not reported as invalid.
        frame = inspect_fields(frame, meshes.components(frame, [*self.prescribed]))
        made |= self._boundary_values(frame)
        if self.constant_boundary and self.prescribed:
            self._require_constant(frame, made[PRESCRIBED])
        return replace(frame, arrays={**frame.arrays, **made})

    def _require_constant(self, frame: Frame, values: Array) -> None:
        """Values that begin to change may be results, which the model must not get in advance."""
        checksum = zlib.crc32(np.ascontiguousarray(values).data)
        simulation = frame.stream, frame.member and frame.member.index, frame.connectivity
        if self._boundaries.setdefault(simulation, checksum) != checksum:
            raise ConfigError(
                f"Graph.prescribed: the values on a patch have changed by iteration "
                f"{frame.iteration}. Remove the patches on which the solver computes them. If you "
                "set them all, remove constant_boundary instead."
            )

    @cached_property
    def _boundaries(self) -> dict[object, int]:
        return {}

    def _mesh(self, frame: Frame, dtype: Any = None) -> dict[str, Array]:
        position, *ends = self.needs()[:3]
        records = {POSITIONS: meshes.components(frame, [position]), EDGES: ends}
        return {
            name: np.stack([frame.arrays[path] for path in paths], dtype=dtype)
            for name, paths in records.items()
        }

    def describe_mesh(self, frame: Frame) -> DataContract:
        with suppress(LookupError, ValueError):  # the chain reports what is wrong with the mesh
            return describe_mesh(**self._mesh(frame))
        return DataContract()

    def _boundary_values(self, frame: Frame) -> dict[str, Array]:
        """Move the prescribed values out of their records. The records' names give their order."""
        arrays, channels = {}, []
        for record, markers in sorted(self.prescribed.items()):
            is_known = (np.nan_to_num(meshes.stack(frame, markers)) != 0).any(axis=0)
            channels.append(np.where(is_known, meshes.stack(frame, [record], exact=True), 0))
            for path in meshes.components(frame, [record]):
                arrays[path] = np.where(is_known, np.nan, frame.arrays[path])
        return arrays | ({PRESCRIBED: np.concatenate(channels)} if channels else {})


@dataclass(frozen=True, kw_only=True)
class GraphNormaliser(ChannelNormaliser):
    """The default after `Graph`. It leaves "edges" alone, and gives all axes one unit of length."""

    def scale(self, name: str, stacked: Array, moments: Moments) -> tuple[Float64, Float64]:
        mean, std = super().scale(name, stacked, moments)
        if name == EDGES:
            return np.zeros_like(mean), np.ones_like(std)
        if name == POSITIONS:
            variance = np.max(moments[f"{name}/m2"] / moments[f"{name}/count"])
            return mean, np.full_like(std, np.sqrt(variance) or 1.0)
        return mean, std

"""Write the predicted fields as a series that ParaView opens, for `--out NAME.pvd`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from workflow.commands.inference.actor import BoxResult
from workflow.commands.inference.source import Work
from workflow.data.abilities.transform_abilities import ResamplesAxes, supports
from workflow.data.contract import DataContract
from workflow.data.protocols import Transform
from workflow.data.types import Array, Frame
from workflow.data.windows.steps import EDGES, POSITIONS, TARGET
from workflow.errors import ConfigError
from workflow.streams.layouts.cells import CellBlock
from workflow.streams.layouts.formats import missing_package
from workflow.streams.layouts.spec import ArraySpec
from workflow.streams.layouts.step import DeclaredStep
from workflow.streams.layouts.store import warn_once
from workflow.streams.openpmd.schema import AXES
from workflow.streams.vtk.remote import VtkStore

Channels = Mapping[str, Array]  # by label: the prediction, and any truth, along the first axis


class ParaViewOutput:
    """One dataset per box and iteration, with each predicted record, its truth and its error.

    Args:
        path: The .pvd file. The datasets go into a folder of the same name.
        chain: The model's transforms.
        about: Its export header.

    Raises:
        ConfigError: The model predicts no fields, or PyVista is not installed.
    """

    def __init__(self, path: Path, chain: Sequence[Transform], about: Mapping[str, Any]) -> None:
        try:
            from workflow.streams.vtk import writer
        except ImportError as e:
            raise missing_package(path, "pyvista") from e
        if TARGET not in about["arrays"] or not any(TARGET in stage.makes() for stage in chain):
            raise ConfigError(f"--out {path}: the model predicts no fields. Name a .bp5 file.")
        self._datasets = writer
        self._series = writer.SeriesWriter(path)
        self._graph = next((stage for stage in chain if POSITIONS in stage.makes()), None)
        self._resamplers = [stage for stage in chain if supports(stage, ResamplesAxes)]
        self._time_s = -np.inf
        self._labels = [c.label for c in DataContract.from_stored(about).channels([TARGET])]

    def __enter__(self) -> ParaViewOutput:
        return self

    def __exit__(self, *_: object) -> None:
        """Do nothing: the series is complete after each iteration."""

    def put(self, work: Work, results: Sequence[BoxResult]) -> None:
        """Write an iteration, unless it has no prediction."""
        pairs = zip(work.iteration.frames, results, strict=True)
        datasets = [
            self._dataset(frame, result, work.iteration.declared)
            for frame, result in pairs
            if isinstance(frame, Frame) and TARGET in result.predictions
        ]
        if datasets:
            time_s = work.iteration.time_s  # several designs or members may have the same
            self._time_s = time_s if time_s > self._time_s else self._time_s + 1
            self._series.put(self._time_s, datasets)

    def _dataset(self, frame: Frame, result: BoxResult, step: DeclaredStep | None) -> Any:
        predicted = result.predictions[TARGET]
        if not 2 <= predicted.ndim <= 1 + len(AXES):
            raise ConfigError(f"--out: a prediction of shape {predicted.shape} is no field.")
        labels = self._labels
        if len(labels) != len(predicted):
            labels = [f"{TARGET}/{i}" for i in range(len(predicted))]
        fields = np.stack(
            [predicted] if result.truth is None else [predicted, result.truth], axis=1
        )
        channels = dict(zip(labels, fields, strict=True))
        if self._graph is None:
            return self._grid(frame, channels, step)
        made = self._graph.apply(frame, np.random.default_rng(0))
        assert isinstance(made, Frame)
        for path in channels.keys() & frame.arrays.keys():  # restore the prescribed values
            known = frame.arrays[path] * (frame.units[path].si if path in frame.units else 1)
            channels[path] = np.where(np.isnan(made.arrays[path]), known, channels[path])
        return self._mesh(made, self._graph.needs()[0].partition("/")[0], channels, step)

    def _mesh(
        self, frame: Frame, species: str, channels: Channels, step: DeclaredStep | None
    ) -> Any:
        """Use the cells of the source or, if it has none, the edges of the graph."""
        writer, positions, edges = self._datasets, frame.arrays[POSITIONS], frame.arrays[EDGES]
        declared = step and step.output.layout.points.get(species)
        values = _by_record(channels, declared.records if declared else {}, depth=2)
        if step and declared and isinstance(store := step.file, VtkStore):
            spec = declared.records["position"]
            store, name = store.locate(spec.array)
            place, axes = name.partition("/")[0], _axes(spec, len(positions))
            if place in ("points", "cells"):
                return writer.on_geometry(
                    store.ask("geometry", place), place, positions, axes, values
                )
        table = step and step.table(species)
        if table and table.corners:
            return writer.with_values(
                writer.mesh_dataset(np.stack(table.corners), table.cells), "cells", values
            )
        cells = table.cells if table and declared and declared.rows == "nodes" else []
        lines = [CellBlock("line", edges[:, edges[0] < edges[1]].T)]
        return writer.with_values(writer.mesh_dataset(positions, cells or lines), "points", values)

    def _grid(self, frame: Frame, channels: Channels, step: DeclaredStep | None) -> Any:
        """Use the grid of the source, or points at the coordinates of the predicted cells."""
        specs = step.output.layout.fields if step else {}
        values = _by_record(channels, specs, depth=1)
        record = next(iter(channels)).partition("/")[0]
        shape = next(iter(channels.values())).shape[1:]
        vectors = _coordinates(frame, record)
        counts = [np.ones(len(vector)) for vector in vectors]
        for stage in self._resamplers:
            vectors, counts = stage.resample_axes(vectors), stage.resample_axes(counts)
        vectors = [total / count for total, count in zip(vectors, counts, strict=True)]
        if tuple(map(len, vectors)) != shape:
            warn_once("--out", "a transform has changed the grid, so its coordinates count cells")
            vectors = [np.arange(float(size)) for size in shape]
        names = frame.box.axes[::-1]
        is_cartesian = len(names) == len(shape) and {*names} <= {*AXES}
        axes = [*map(AXES.index, names)] if is_cartesian else [*range(len(shape))][::-1]
        is_whole = frame.box.domain and frame.box.domain.shape == shape[::-1]
        if (
            step
            and is_whole
            and step.output.layout.coordinates
            and record in specs
            and isinstance(store := step.file, VtkStore)
        ):
            store, name = store.locate(specs[record].array)
            place = "cells" if name.startswith("cell") else "points"
            positions = np.reshape(np.meshgrid(*vectors, indexing="ij"), (len(shape), -1))
            return self._datasets.on_geometry(
                store.ask("geometry", place), place, positions, axes, values
            )
        by_axis = dict(zip(axes, vectors, strict=True))
        grid = self._datasets.grid_dataset([by_axis.get(i, np.zeros(1)) for i in range(len(AXES))])
        return self._datasets.with_values(grid, "points", values)


def _coordinates(frame: Frame, record: str) -> list[Array]:
    """Return those of a box's cells along each axis, in array order."""
    box, domain = frame.box, frame.box.domain
    listed = {one.axis: one.values for one in frame.dimensions.get(record, ())}
    vectors: list[Array] = []
    for i, (offset, size) in enumerate(zip(box.offset, box.extent, strict=True)):
        cells = offset - (domain.first[i] if domain else 0) + np.arange(size)
        if domain and len(listed.get(domain.axes[i], ())) > cells[-1]:
            vectors.append(np.array(listed[domain.axes[i]], float)[cells])
        elif domain and domain.spacing_m:
            vectors.append(cells * domain.spacing_m[i] + (domain.origin_m or [0.0] * 3)[i])
        else:
            vectors.append(cells.astype(float))
    return vectors[::-1]


def _axes(spec: ArraySpec | None, count: int) -> list[int]:
    """Return the directions in space of the components that a layout reads."""
    chosen = [one for one in (spec and spec.components) or () if one in range(len(AXES))]
    return chosen if len(chosen) == count else [*range(count)]


def _by_record(
    channels: Channels, specs: Mapping[str, ArraySpec], *, depth: int
) -> dict[str, Array]:
    """Return arrays (nodes, components). A record's name is part `depth` of its channels' paths."""
    records: dict[str, list[Array]] = {}
    for path, values in channels.items():
        records.setdefault(path.split("/")[:depth][-1], []).append(values.reshape(len(values), -1))
    arrays = {}
    for name, parts in records.items():
        if len(parts) == 2:  # ParaView's vectors have three components
            by_axis = dict(zip(_axes(specs.get(name), 2), parts, strict=True))
            parts = [by_axis.get(axis, np.zeros_like(parts[0])) for axis in range(len(AXES))]
        arrays[name], *truth = np.stack(parts, axis=-1)
        if truth:
            arrays |= {f"{name}_truth": truth[0], f"{name}_error": arrays[name] - truth[0]}
    return arrays

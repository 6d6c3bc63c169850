"""Write the predicted fields as a series that ParaView opens, for `--out NAME.pvd`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from workflow.contract import DataContract
from workflow.errors import ConfigError
from workflow.inference.actor import BoxResult
from workflow.inference.source import Work
from workflow.protocols import Transform
from workflow.streams.layouts.formats import missing_package
from workflow.streams.openpmd.schema import AXES
from workflow.types import Array, Box, Frame
from workflow.windows.steps import EDGES, POSITIONS, TARGET


class ParaViewOutput:
    """One dataset per box and iteration, with an array for each predicted record.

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
        self._labels = [c.label for c in DataContract.from_stored(about).channels([TARGET])]

    def __enter__(self) -> ParaViewOutput:
        return self

    def __exit__(self, *_: object) -> None:
        """Do nothing: the series is complete after each iteration."""

    def put(self, work: Work, results: Sequence[BoxResult]) -> None:
        """Write an iteration, unless it has no prediction."""
        pairs = zip(work.iteration.frames, results, strict=True)
        datasets = [
            self._dataset(frame, result.predictions[TARGET])
            for frame, result in pairs
            if isinstance(frame, Frame) and TARGET in result.predictions
        ]
        if datasets:
            self._series.put(work.iteration.time_s, datasets)

    def _dataset(self, frame: Frame, predicted: Array) -> Any:
        if not 2 <= predicted.ndim <= 1 + len(AXES):
            raise ConfigError(f"--out: a prediction of shape {predicted.shape} is no field.")
        labels = self._labels
        if len(labels) != len(predicted):
            labels = [f"{TARGET}/{i}" for i in range(len(predicted))]
        channels = dict(zip(labels, predicted, strict=True))
        if self._graph is None:
            origin, spacing = _geometry(frame.box, predicted.shape[:0:-1])
            return self._datasets.grid_dataset(origin, spacing, _by_record(channels, depth=1))
        made = self._graph.apply(frame, np.random.default_rng(0))
        assert isinstance(made, Frame)
        for path in channels.keys() & frame.arrays.keys():  # restore the prescribed values
            known = frame.arrays[path] * (frame.units[path].si if path in frame.units else 1)
            channels[path] = np.where(np.isnan(made.arrays[path]), known, channels[path])
        values = _by_record(channels, depth=2)
        return self._datasets.graph_dataset(made.arrays[POSITIONS], made.arrays[EDGES], values)


def _geometry(box: Box, shape: tuple[int, ...]) -> tuple[Sequence[float], Sequence[float]]:
    """Return the origin and spacing; in cells if the transforms have changed the grid."""
    domain = box.domain
    if domain is None or not domain.spacing_m or shape != box.extent:
        origin = box.offset if len(box.offset) == len(shape) else (0,) * len(shape)
        return origin, [1.0] * len(shape)
    cells = np.subtract(box.offset, domain.first)
    return (np.add(domain.origin_m or 0.0, cells * domain.spacing_m)).tolist(), domain.spacing_m


def _by_record(channels: Mapping[str, Array], *, depth: int) -> dict[str, Array]:
    """Stack each record's channels along a last axis. Its name is part `depth` of their paths."""
    records: dict[str, list[Array]] = {}
    for path, values in channels.items():
        records.setdefault(path.split("/")[:depth][-1], []).append(values)
    return {name: np.stack(parts, axis=-1) for name, parts in records.items()}

"""List what a recorded source contains, from its metadata alone."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

from workflow import streams
from workflow.errors import ConfigError, DataError
from workflow.protocols import StreamReader
from workflow.streams.openpmd.iteration import Iteration
from workflow.streams.openpmd.step import read_attribute
from workflow.streams.probe import RecordingInfo
from workflow.streams.series_files import detect_contact_engine, resolve_source, series_exists
from workflow.types import Unit


@dataclass
class SpeciesInfo:
    """A particle species.

    Attributes:
        counts: Macro-particles in each iteration that has the species.
        units: Unit of each component, such as "momentum/x".
    """

    counts: list[int] = field(default_factory=list)
    units: dict[str, Unit] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class MeshInfo:
    """A mesh record as it was last written; `shape` and `axes` are in the file's order."""

    units: Mapping[str, Unit]  # by component, such as "E/x"
    shape: tuple[int, ...]
    axes: tuple[str, ...]
    geometry: str


@dataclass(kw_only=True)
class Inventory:
    """The contents of a source. `boxes` and `times_s` have one entry per readable iteration."""

    path: Path
    engine: str
    recording: RecordingInfo
    boxes: list[int] = field(default_factory=list)
    axes: tuple[str, ...] = ()  # of the boxes; empty without a grid
    times_s: list[float] = field(default_factory=list)
    species: dict[str, SpeciesInfo] = field(default_factory=dict)
    meshes: dict[str, MeshInfo] = field(default_factory=dict)
    unreadable: list[str] = field(default_factory=list)  # why, for each such iteration


def take_inventory(source: Path) -> Inventory:
    """Scan a file, pattern or folder.

    Raises:
        ConfigError: The source does not exist, or is a live stream.
        DataError: It cannot be read.
    """
    path = resolve_source(source.expanduser().absolute())
    engine = detect_contact_engine(str(path))
    if engine == "sst" and (path.suffix == ".sst" or Path(f"{path}.sst").exists()):
        raise ConfigError(
            f"{source} is a live stream, and inspecting it would consume its iterations. Use file "
            "output of the same simulation, or save the stream with `billow record`."
        )
    if engine == "sst" or not series_exists(path, engine):
        raise ConfigError(
            f"There is no series at {source}. Give a BP, HDF5, JSON or zarr file, a pattern such "
            "as data_%T.h5, or a folder of such files."
        )
    # `describe` goes first: it survives a file that crashes the engine.
    found = Inventory(path=path, engine=engine, recording=streams.describe(path, engine))
    with closing(streams.open_reader(engine, path, name=path.name, follow=False)) as reader:
        for iteration in readable_iterations(reader, found.unreadable):
            _add(found, iteration)
            iteration.release()
    return found


def readable_iterations(reader: StreamReader, errors: list[str]) -> Iterator[Iteration]:
    """Yield the iterations of a file, and append to `errors` why others cannot be read."""
    while True:
        try:
            iteration = reader.poll()
        except DataError as e:
            errors.append(str(e))
            continue
        if iteration is None:
            return
        assert isinstance(iteration, Iteration)
        yield iteration


def _add(found: Inventory, iteration: Iteration) -> None:
    found.boxes.append(len(iteration.boxes))
    found.axes = iteration.boxes[0].axes if iteration.boxes else found.axes
    found.times_s.append(iteration.time_s)
    contents, counts = iteration.contents, dict[str, int]()
    for record, components in contents.records.items():
        units = {component: contents.unit(component) for component in components}
        shape = contents.shape(components[0])
        if record in contents.meshes:
            axes, geometry = (
                read_attribute(contents.step, f"{contents.full(record)}/{name}")
                for name in ("axisLabels", "geometry")
            )
            labels = axes if isinstance(axes, list) else [axes] if isinstance(axes, str) else []
            found.meshes[record] = MeshInfo(
                units=units, shape=shape, axes=tuple(labels), geometry=str(geometry or "")
            )
        else:
            name = record.partition("/")[0]
            counts[name] = contents.count(name)
            species = found.species.setdefault(name, SpeciesInfo())
            species.units |= {path.partition("/")[2]: unit for path, unit in units.items()}
    for name, count in counts.items():
        found.species[name].counts.append(count)

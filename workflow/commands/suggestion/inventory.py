"""List what a recorded source contains."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import cached_property
from itertools import islice
from pathlib import Path

from workflow import streams
from workflow.commands.suggestion.stored_arrays import StoredArrays
from workflow.data.contract.particle_names import likely_weights
from workflow.data.types import Frame, Unit
from workflow.errors import ConfigError
from workflow.streams.files.foreign import refuse_foreign
from workflow.streams.files.series import detect_contact_engine, resolve_source, series_exists
from workflow.streams.layout_inference.changes import MAX_OUTPUTS
from workflow.streams.layout_inference.infer import InferredLayout, infer_layout
from workflow.streams.layouts.formats import is_openpmd
from workflow.streams.layouts.numbering import Stamp
from workflow.streams.openpmd.iteration import Iteration
from workflow.streams.openpmd.step import read_attribute
from workflow.streams.readers.probe import RecordingInfo
from workflow.streams.readers.probe import readable_iterations as readable_iterations

MAX_STAMPS = 50_000  # outputs whose times are tried


@dataclass
class SpeciesInfo:
    """A particle species.

    Attributes:
        counts: Macro-particles in each iteration that has the species.
        units: Unit of each component, such as "momentum/x".
        weight_signs: Those among its likely weights, in the first box that has any.
    """

    counts: list[int] = field(default_factory=list)
    units: dict[str, Unit] = field(default_factory=dict)
    weight_signs: set[int] = field(default_factory=set)


@dataclass(frozen=True, kw_only=True)
class MeshInfo:
    """A mesh record as it was last written; `shape` and `axes` are in the file's order."""

    units: Mapping[str, Unit]  # by component, such as "E/x"
    shape: tuple[int, ...]
    axes: tuple[str, ...]
    geometry: str


@dataclass(kw_only=True)
class Inventory:
    """The contents of a source.

    `boxes`, `iterations` and `times_s` have one entry per readable iteration. Of a source with an
    `inferred` layout, they cover only the first `MAX_OUTPUTS`, and `stamps` the first `MAX_STAMPS`.
    If the file is only a sample of a generator, `title` names that, `section` is the `source` of
    its config, and `warnings` say what was assumed for it. `prescribed` are the names that the user
    has declared as known in advance, and `declared` those that the source itself has.
    Those in `initial` have an effect only through the state.
    """

    path: Path
    engine: str
    recording: RecordingInfo
    inferred: InferredLayout | None = None  # unless it is openPMD
    boxes: list[int] = field(default_factory=list)
    axes: tuple[str, ...] = ()  # of the boxes; empty without a grid
    iterations: list[int] = field(default_factory=list)
    times_s: list[float] = field(default_factory=list)
    species: dict[str, SpeciesInfo] = field(default_factory=dict)
    meshes: dict[str, MeshInfo] = field(default_factory=dict)
    unreadable: list[str] = field(default_factory=list)  # why, for each such iteration
    stamps: list[tuple[Stamp, Sequence[str]]] = field(default_factory=list)  # with the records
    arrays: StoredArrays = field(default_factory=StoredArrays)
    parameters: dict[str, list[float]] = field(default_factory=dict)  # as far as `stamps`
    drifting: set[str] = field(default_factory=set)  # parameters that change within a simulation
    prescribed: Collection[str] = ()
    declared: Collection[str] = ()
    initial: Collection[str] = ()
    title: str = ""
    section: str = ""
    larger_section: str = ""  # with more simulations, for a step that is hard to learn
    warnings: Sequence[str] = ()

    @property
    def name(self) -> str:
        """What messages call the source."""
        return self.title or str(self.path)

    @cached_property
    def varying_parameters(self) -> list[str]:
        """The names of the parameters that all outputs have, but not with one value."""
        complete = (n for n, values in self.parameters.items() if len(values) == len(self.stamps))
        return sorted(name for name in complete if len(set(self.parameters[name])) > 1)

    @property
    def input_parameters(self) -> list[str]:
        """Those that are known before a step. The data cannot tell a setting from a result."""
        settings = {*self.varying_parameters} & {*self.declared} - self.drifting
        return sorted(name for name in self.parameters if name in settings or self.prescribes(name))

    @property
    def is_ensemble(self) -> bool:
        """Whether it has several simulations."""
        return any(stamp.member for stamp, _ in self.stamps)

    def prescribes(self, path: str) -> bool:
        """Return whether the user has named a record or a parameter, with or without its table."""
        return path in self.prescribed or path.rpartition("/")[2] in self.prescribed

    def stamps_with(self, records: Sequence[str]) -> list[Stamp]:
        """Return the steps and times of the outputs that have these records."""
        wanted = set(records)
        return [stamp for stamp, offered in self.stamps if wanted.issubset(offered)]


def take_inventory(
    source: Path, axes: list[str] | None = None, prescribed: Collection[str] = ()
) -> Inventory:
    """Scan a file, pattern or folder.

    Args:
        axes: The axes of the largest array of a source that is not openPMD; inferred by default.
        prescribed: See `Inventory`.

    Raises:
        ConfigError: The source does not exist, is a live stream, or its layout is ambiguous.
        DataError: It cannot be read.
    """
    path = resolve_source(source.expanduser().absolute())
    engine = detect_contact_engine(str(path))
    if engine == "sst" and (path.suffix == ".sst" or Path(f"{path}.sst").exists()):
        raise ConfigError(
            f"{source} is a live stream, and inspecting it would consume its outputs. Use file "
            "output of the same simulation, or save the stream with `billow record`."
        )
    refuse_foreign(path)
    if engine == "sst" or not series_exists(path, engine):
        raise ConfigError(
            f"There is no series at {source}. Give a file, a pattern such as data_%T.h5 or "
            "data_*.nc, or a folder. Billow reads openPMD, ADIOS2, HDF5, NetCDF, GRIB, Zarr, "
            "NumPy, VTK and OpenFOAM output."
        )
    needs_layout = is_openpmd(path, engine) is False
    inferred = infer_layout(path, engine, axes, prescribed) if needs_layout else None
    if axes is not None and inferred is None:
        raise ConfigError(f"{source} is openPMD, which names its own axes. Remove --axes.")
    layout = inferred.layout if inferred else None
    # `describe` goes first: it survives a file that crashes the engine.
    recording = streams.describe(path, engine, layout)
    found = Inventory(
        path=path,
        engine=engine,
        recording=recording,
        inferred=inferred,
        arrays=StoredArrays(inferred),
        prescribed=prescribed,
        declared=inferred.declared if inferred else (),
    )
    first_values: dict[tuple[int | None, str], float] = {}
    reader = streams.open_reader(engine, path, name=path.name, follow=False, layout=layout)
    with closing(reader):
        iterations = readable_iterations(reader, found.unreadable)
        for iteration in islice(iterations, MAX_STAMPS if inferred else None):
            if not inferred or len(found.stamps) < MAX_OUTPUTS:
                _add(found, iteration)
            found.stamps.append((Stamp.of(iteration), iteration.offers()))
            member = iteration.member.index if iteration.member else None
            for name, value in iteration.parameters.items():
                found.parameters.setdefault(name, []).append(value)
                if first_values.setdefault((member, name), value) != value:
                    found.drifting.add(name)
            iteration.release()
    return found


def _add(found: Inventory, iteration: Iteration) -> None:
    found.arrays.add(iteration)
    found.boxes.append(len(iteration.boxes))
    found.axes = iteration.boxes[0].axes if iteration.boxes else found.axes
    found.iterations.append(iteration.iteration)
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
        species = found.species[name]
        species.counts.append(count)
        if count and not species.weight_signs and (weights := likely_weights(species.units)):
            species.weight_signs = _signs(iteration, f"{name}/{weights}")


def _signs(iteration: Iteration, path: str) -> set[int]:
    for box in iteration.boxes:
        (frame,) = iteration.read([box], [path])
        if isinstance(frame, Frame) and frame.arrays[path].any():
            values = frame.arrays[path].real
            return {sign for sign, has in ((-1, values < 0), (1, values > 0)) if has.any()}
    return set()

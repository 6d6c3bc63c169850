"""Open a file or an OpenFOAM case with its reader, and turn VTK's messages into errors."""

from __future__ import annotations

import re
import warnings
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import numpy as np
import pyvista
from vtkmodules.vtkCommonCore import vtkOutputWindow, vtkStringOutputWindow
from vtkmodules.vtkCommonExecutionModel import vtkStreamingDemandDrivenPipeline
from vtkmodules.vtkIOLegacy import vtkDataSetReader

from workflow.data.plugins import parse_number
from workflow.data.types import Array
from workflow.errors import DataError
from workflow.streams.files.libraries import openfoam_case
from workflow.streams.vtk.blocks import GHOSTS, leaves, numeric_arrays
from workflow.streams.vtk.cgns import CgnsTree

TIME_FIELDS = ("TimeValue", "TIME", "Time", "time")
SURPLUS = "987654321"
# The legacy reader only warns of a truncated binary file.
FATAL = re.compile(r"^ERROR|(?i:error reading|end of file|premature)", re.M)
ORIGIN = re.compile(r"^.*: In .*, line \d+$|vtk\w+ \(0x\w+\): ", re.M)  # of a message, in VTK


class VtkFile:
    """The outputs that a file had when it was opened. All methods raise DataError.

    Attributes:
        times: The time of each, in increasing order; [None] if the reader lists none.
        decomposed: Whether an OpenFOAM case is read rank by rank, which orders its cells
            differently. Unless that is given, the form with more times is used.
        bases: Those of a CGNS file that have a mesh.
    """

    def __init__(self, path: Path, decomposed: bool | None = None) -> None:
        self.path = path
        case = openfoam_case(path)
        by_rank = _count_times(case / "processor0") if case else 0
        if decomposed is None:
            decomposed = case is not None and by_rank > _count_times(case)
        self.decomposed = decomposed and by_rank > 0
        with _checked():
            self._reader = _open_case(path, case, self.decomposed) if case else _open(path)
            self.times: list[float | None] = [*self._listed_times()] or [None]
            is_cgns = isinstance(self._reader, pyvista.CGNSReader)
            self._tree = CgnsTree(path) if is_cgns else None
        self.bases: list[str] = []
        if self._tree:
            names = self._reader.base_array_names
            self.bases = [name for name in names if name not in self._tree.without_zones]

    def numbers(self) -> dict[str, Array]:
        """Return the single numbers that VTK's reader omits."""
        return self._tree.numbers if self._tree else {}

    def unread(self, time: float | None, base: str, found: Collection[str]) -> dict[str, str]:
        """Return why arrays are not among those that were `found` in a result of `read`."""
        if self._tree:
            return self._tree.unread(base or self.bases[0], found, len(self.times))
        if isinstance(self._reader, pyvista.ExodusIIReader):
            of_sets = self._reader.node_sets.array_names
            reasons = dict.fromkeys(of_sets, "only on a node set")
            return reasons | dict.fromkeys(self._reader.global_array_names, "a global variable")
        if case := openfoam_case(self.path):
            known = {name.partition("/")[2] for name in found}
            names = _fields_of_case(case / "processor0" if self.decomposed else case, time)
            return dict.fromkeys(names - known, "not a field on the cells or points")
        return {}

    def _listed_times(self) -> list[float]:
        if isinstance(self._reader, pyvista.TimeReader):
            return sorted(self._reader.time_values)
        if not hasattr(self._reader.reader, "GetOutputInformation"):
            return []
        information = self._reader.reader.GetOutputInformation(0)
        times = information.Get(vtkStreamingDemandDrivenPipeline.TIME_STEPS()) or ()
        return sorted(times) if len(times) > 1 else []  # the legacy reader always lists 0

    def name_of(self, time: float | None) -> str:
        """Return the files of an output, for messages."""
        listed = self._files_at(time)
        return f"{self.path} ({', '.join(listed[:8])})" if listed else str(self.path)

    def _files_at(self, time: float | None) -> list[str]:
        is_index = isinstance(self._reader, pyvista.PVDReader)
        return [one.path for one in self._reader.datasets if one.time == time] if is_index else []

    def read(self, time: float | None, base: str = "") -> tuple[Any, float | None]:
        """Return the dataset of one of the `times`, and its time if the file states one."""
        reader = self._reader
        with _checked():
            if self.bases:
                reader.disable_all_bases()
                reader.reader.SetBaseArrayStatus(base or self.bases[0], 1)
                reader.reader.Modified()
            if time is not None and isinstance(reader, pyvista.TimeReader):
                reader.set_active_time_value(time)
            elif len(self.times) > 1:
                reader.reader.UpdateTimeStep(time)
            dataset = reader.read()
            if self.bases[1:]:
                dataset = dataset.copy()  # the reader reuses its output for the next base
            if self.path.suffix == ".vtk" and _is_cut_short(self.path):
                raise DataError("it is truncated")
            files = [self.path.parent / name for name in self._files_at(time)] or [self.path]
            for file, (_, grid) in zip(files, leaves(dataset), strict=False):
                if file.suffix in (".pvti", ".pvtr"):
                    _take_from_owners(grid, file)
        return dataset, _time_of(dataset) if time is None else time


def _take_from_owners(grid: Any, index: Path) -> None:
    """Where the pieces of a grid overlap, VTK may have taken one's ghosts. Replace them."""
    for data, extra in (("point_data", 1), ("cell_data", 0)):
        arrays = numeric_arrays(getattr(grid, data))
        for entry in ElementTree.parse(index).iter("Piece") if GHOSTS in arrays else ():
            piece: Any = pyvista.read(index.parent / entry.attrib["Source"])
            (first, last), (low, high) = (
                np.reshape(g.GetExtent(), (3, 2))[::-1].T for g in (grid, piece)
            )
            places = np.indices((high - low + extra).clip(min=1)).reshape(3, -1).T + low - first
            own = numeric_arrays(getattr(piece, data))
            is_own = own[GHOSTS] & 1 == 0
            rows = np.ravel_multi_index(places[is_own].T, (last - first + extra).clip(min=1))
            for name, array in arrays.items():
                array[rows] = own[name][is_own]


def _open(path: Path) -> Any:
    reader = pyvista.get_reader(path)
    if isinstance(reader, pyvista.ExodusIIReader):
        exodus = reader.reader
        exodus.ApplyDisplacementsOff()  # the positions would reveal the target
        exodus.GenerateGlobalNodeIdArrayOn()
        reader.node_sets.enable_all()
        reader.side_sets.enable_all()
    return reader


def _open_case(path: Path, case: Path, decomposed: bool) -> Any:
    """Read the values that the solver computed: on the cells, and on the faces of the patches."""
    reader = pyvista.POpenFOAMReader(path)
    if decomposed:
        reader.case_type = "decomposed"
    elif _count_times(case) < 2 and any(case.glob("processors[0-9]*")):
        raise DataError("its output is collated. Run the solver with -fileHandler uncollated")
    reader.cell_to_point_creation = False
    for name in reader.patch_array_names:
        if {"group", "lagrangian"} & set(name.split("/")[:-1]):
            reader.disable_patch_array(name)
        else:
            reader.enable_patch_array(name)
    return reader


def _fields_of_case(case: Path, time: float | None) -> set[str]:
    """Return the names of the files of a time, such as "phi" or "lagrangian/cloud/d"."""
    names: set[str] = set()
    for folder in case.glob("[0-9]*"):
        if parse_number(folder.name) == time:
            files = (file.relative_to(folder) for file in folder.rglob("*") if file.is_file())
            own = (file for file in files if file.parts[0] not in ("uniform", "polyMesh"))
            names.update(str(file).removesuffix(".gz") for file in own)
    return names


def _count_times(folder: Path) -> int:
    return sum(entry.is_dir() for entry in folder.glob("[0-9]*"))


def _time_of(dataset: Any) -> float | None:
    fields = getattr(dataset, "field_data", {})
    for name in TIME_FIELDS:
        values = np.asarray(fields[name]) if name in fields else np.zeros(0)
        if values.size == 1 and values.dtype.kind in "iuf":
            return float(values.flat[0])
    return None


@contextmanager
def _checked() -> Iterator[None]:
    """Raise DataError for VTK's errors. After one, its readers return what they have so far."""
    failure: Exception | None = None
    with _messages() as messages:
        try:
            yield
        except Exception as e:  # PyVista and its XML parser raise many types
            failure = e
    errors = [*filter(FATAL.search, messages)]
    if errors or failure:
        cause = " ".join(ORIGIN.sub("", str(errors[0] if errors else failure)).split()).rstrip(".")
        raise DataError(cause) from failure


@contextmanager
def _messages() -> Iterator[list[str]]:
    """Keep VTK's messages off the console. The list has them after the block."""
    window, previous = vtkStringOutputWindow(), vtkOutputWindow.GetInstance()
    vtkOutputWindow.SetInstance(window)
    messages: list[str] = []
    try:
        with pyvista.vtk_verbosity("off"), warnings.catch_warnings(action="ignore"):
            yield messages
    finally:
        vtkOutputWindow.SetInstance(previous)
    text = window.GetOutput()
    messages += (text.decode(errors="replace") if isinstance(text, bytes) else text).split("\n\n")


def _is_cut_short(path: Path) -> bool:
    """Return whether a legacy ASCII file ends within an array, which VTK fills with garbage.

    One more number is appended. The reader rejects it unless an array still needs values.
    """
    with path.open("rb") as file:
        header = b"".join(islice(file, 3))
        if header.upper().split()[-1:] != [b"ASCII"]:
            return False
        text = (header + file.read()).decode("ascii", errors="ignore")
    reader = vtkDataSetReader()
    reader.ReadFromInputStringOn()
    reader.SetInputString(f"{text}\n\n{SURPLUS}\n")
    with _messages() as messages:
        reader.Update()
    return not any(SURPLUS in message for message in messages)

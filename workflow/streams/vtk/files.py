"""Open a file or an OpenFOAM case with its reader, and turn VTK's messages into errors."""

from __future__ import annotations

import re
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import pyvista
from vtkmodules.vtkCommonCore import vtkOutputWindow, vtkStringOutputWindow
from vtkmodules.vtkCommonExecutionModel import vtkStreamingDemandDrivenPipeline
from vtkmodules.vtkIOLegacy import vtkDataSetReader

from workflow.errors import DataError
from workflow.streams.files.libraries import openfoam_case

TIME_FIELDS = ("TimeValue", "TIME", "Time", "time")
SURPLUS = "987654321"
# The legacy reader only warns of a truncated binary file.
FATAL = re.compile(r"^ERROR|(?i:error reading|end of file|premature)", re.M)
ORIGIN = re.compile(r"^.*: In .*, line \d+$|vtk\w+ \(0x\w+\): ", re.M)  # of a message, in VTK


class VtkFile:
    """The outputs that a file had when it was opened. All methods raise DataError.

    Attributes:
        times: The time of each, in increasing order; [None] if the reader lists none.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        with _checked(path):
            self._reader = _open(path)
            self.times: list[float | None] = [*self._listed_times()] or [None]

    def _listed_times(self) -> list[float]:
        if isinstance(self._reader, pyvista.TimeReader):
            return sorted(self._reader.time_values)
        if not hasattr(self._reader.reader, "GetOutputInformation"):
            return []
        information = self._reader.reader.GetOutputInformation(0)
        times = information.Get(vtkStreamingDemandDrivenPipeline.TIME_STEPS()) or ()
        return sorted(times) if len(times) > 1 else []  # the legacy reader always lists 0

    def read(self, time: float | None) -> tuple[Any, float | None]:
        """Return the dataset of one of the `times`, and its time if the file states one."""
        reader = self._reader
        with _checked(self.path):
            if time is not None and isinstance(reader, pyvista.TimeReader):
                reader.set_active_time_value(time)
            elif len(self.times) > 1:
                reader.reader.UpdateTimeStep(time)
            dataset = reader.read()
            if self.path.suffix == ".vtk" and _is_cut_short(self.path):
                raise DataError("it is truncated")
        return dataset, _time_of(dataset) if time is None else time


def _open(path: Path) -> Any:
    if (case := openfoam_case(path)) is not None:
        return _open_case(path, case)
    reader = pyvista.get_reader(path)
    if isinstance(reader, pyvista.ExodusIIReader):
        exodus = reader.reader
        exodus.ApplyDisplacementsOff()  # the positions would reveal the target
        exodus.GenerateGlobalNodeIdArrayOn()
        reader.node_sets.enable_all()
        reader.side_sets.enable_all()
    return reader


def _open_case(path: Path, case: Path) -> Any:
    """Read the values that the solver computed: on the cells, and on the faces of the patches."""
    reader = pyvista.POpenFOAMReader(path)
    if _count_times(case / "processor0") > _count_times(case):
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
def _checked(path: Path) -> Iterator[None]:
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
        raise DataError(f"{path} cannot be read: {cause}.") from failure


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

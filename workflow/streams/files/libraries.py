"""Recognise the files that PyVista, PyTorch or an engine of xarray reads."""

from __future__ import annotations

import warnings
from functools import cache
from pathlib import Path

from workflow.errors import ConfigError

VTK_INDEXES = (".pvd", ".series", ".foam", ".nek5000", ".case")  # list the files of all outputs
VTK_WHOLES = (".pvtu", ".pvti", ".pvtr", ".pvtk", ".vtm", ".vtmb", ".vtpd")  # of one output
VTK_FILES = (".vtu", ".vti", ".vtr", ".vts", ".vtp", ".vtk")
STL = ".stl"  # a surface without values, which is read only if it is named
VTK_CONTAINERS = (".vtkhdf", ".cgns", ".e", ".exo", ".ex2", ".exii")  # HDF5 or NetCDF inside
CONTROL_FILE = Path("system", "controlDict")  # stands for its OpenFOAM case
GRIB = (".grib", ".grib2", ".grb", ".grb2")
ENGINE_OF_SUFFIX = {
    **dict.fromkeys((*VTK_INDEXES, *VTK_WHOLES, *VTK_FILES, STL), "vtk"),
    **dict.fromkeys((".pt", ".pth"), "torch"),
    **dict.fromkeys(GRIB, "xarray"),
}
NO_OUTPUT = (
    ".sst",
    ".log",
    ".txt",
    ".out",
    ".err",
    ".json",
    ".yaml",
    ".py",
    ".sh",
    ".tmp",
    ".part",
)
BUILT_IN = ("netcdf4", "h5netcdf", "scipy", "pydap", "zarr", "store")  # engines of xarray


def library_engine(path: Path) -> str | None:
    """Return one of the `LIBRARY_ENGINES` for a file or a pattern that has no format of our own."""
    if path.parts[-2:] == CONTROL_FILE.parts:
        return "vtk"
    if path.is_dir():
        return None
    return ENGINE_OF_SUFFIX.get(path.suffix.lower()) or ("xarray" if xarray_engine(path) else None)


def openfoam_case(path: Path) -> Path | None:
    """Return the folder of the OpenFOAM case that a file stands for, if any."""
    if path.suffix == ".foam":
        return path.parent
    return path.parents[1] if path.parts[-2:] == CONTROL_FILE.parts else None


def xarray_engine(file: Path) -> str | None:
    """Return the plug-in of xarray that opens a file. For GRIB it need not be installed."""
    if file.suffix in NO_OUTPUT or not file.is_file():
        return None
    try:
        with file.open("rb") as opened:
            head = opened.read(8)
    except OSError:
        return None
    is_grib = head[:4] == b"GRIB" and head[7:] in (b"\1", b"\2")
    if is_grib or file.suffix.lower() in GRIB:
        return "cfgrib"
    return _guess_engine(file) if file.suffix and _has_plugins() else None


@cache
def _has_plugins() -> bool:
    """Return whether to ask xarray, whose import takes a second. GRIB is known without it."""
    from importlib import metadata  # slow, and a `Writer` imports this module

    names = {entry.name for entry in metadata.entry_points(group="xarray.backends")}
    return bool(names - {"cfgrib", *BUILT_IN})


def _guess_engine(file: Path) -> str | None:
    import xarray

    with warnings.catch_warnings(action="ignore"):  # about plug-ins that fail to load
        engines = xarray.backends.list_engines()
    for name, engine in engines.items():
        try:
            if name not in BUILT_IN and engine.guess_can_open(str(file)):
                return name
        except Exception as e:
            raise ConfigError(f"The engine '{name}' of xarray fails on {file}: {e!r}.") from e
    return None

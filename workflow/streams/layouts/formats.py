"""Open a file of arrays by its contents, and tell such files from openPMD."""

from __future__ import annotations

import mmap
import re
import warnings
from contextlib import closing, suppress
from itertools import filterfalse, islice
from pathlib import Path

from workflow.errors import ConfigError, DataError
from workflow.streams.files.engines import (
    NEVER_OPENPMD,
)
from workflow.streams.files.libraries import VTK_CONTAINERS, library_engine, xarray_engine
from workflow.streams.files.queue import existing_files
from workflow.streams.files.series import engine_of_content
from workflow.streams.layouts.npy_store import NpyStore, TensorStore
from workflow.streams.layouts.spec import SourceLayout
from workflow.streams.layouts.store import FileStore
from workflow.streams.layouts.xarray_store import XarrayStore, variables_of
from workflow.system.install import install_command

MID_WRITE = (DataError, OSError, RuntimeError, KeyError)  # from a file that is being written
OPENPMD_NAMES = (b"/openPMD", b"__openPMD", b"/basePath")
# See `workflow.streams.vtk.arrays`. The name of a CGNS base may come first.
VTK_ARRAY = re.compile(r"([^/]+/)?(point|cell)_data/")
EXTRAS = {"cfgrib": "grib", "pyvista": "vtk"}  # by package; otherwise "arrays"


def open_store(path: Path, *, growing: bool = False) -> FileStore:
    """Open a file of arrays, which may be `growing` while it is read.

    Raises:
        ConfigError: The library for its format is not installed.
        DataError: It cannot be read.
    """
    engine = engine_of_content(path) or ("npy" if path.suffix == ".npy" else library_engine(path))
    try:
        return _open(path, engine, growing=growing)
    except ImportError as e:
        raise missing_package(path, e.name or "") from e
    except ConfigError:
        raise
    except Exception as e:  # the libraries map damage to many exception types
        raise DataError(f"{path} cannot be read: {e}. Check that it is complete.") from e


def _open(path: Path, engine: str | None, *, growing: bool) -> FileStore:
    """Import only the library of the file's own format."""
    if engine in ("npy", "torch"):
        return NpyStore(path) if engine == "npy" else TensorStore(path)
    if engine == "xarray":
        return open_with_xarray(path)
    if engine == "zarr":
        from workflow.streams.layouts.zarr_store import ZarrStore

        return ZarrStore(path)
    if engine == "netcdf":
        from workflow.streams.layouts.netcdf_store import NetcdfStore

        return NetcdfStore(path)
    from workflow.streams.layouts.hdf5_store import Hdf5Store

    return Hdf5Store(path, growing=growing)


def open_with_xarray(path: Path) -> FileStore:
    with warnings.catch_warnings(action="ignore"):  # about future defaults
        if (engine := xarray_engine(path)) == "cfgrib":
            from workflow.streams.layouts.grib.store import GribStore

            return GribStore(path)
        import xarray

        dataset = xarray.open_dataset(path, engine=engine, decode_cf=False)
    return XarrayStore(variables_of(dataset), dataset)


def missing_package(path: Path, package: str) -> ConfigError:
    """Return the error for a format whose library is not installed."""
    command = install_command(EXTRAS.get(package, "arrays"))
    return ConfigError(f"{path} requires the package {package}. Run: {command}")


def needs_vtk(path: Path, engine: str, layout: SourceLayout) -> bool:
    """Return whether VTK reads a source. A layout may also name the raw arrays of a container."""
    names_values = any(VTK_ARRAY.match(spec.array) for spec in layout.arrays())
    names_values |= any(spec.array.startswith("field_data/") for spec in layout.parameters.values())
    return engine == "vtk" or (names_values and path.suffix in (*VTK_CONTAINERS, ".hdf"))


def is_blank(path: Path) -> bool:
    """Return whether a file has no bytes."""
    return path.is_file() and not path.stat().st_size


def is_openpmd(path: Path, engine: str) -> bool | None:
    """Return whether files are openPMD or an archive; None if they are absent or unreadable."""
    if engine in (*NEVER_OPENPMD, "json"):
        return engine == "json"
    answers = set()
    files = filterfalse(is_blank, existing_files(path, engine))
    for file in islice(files, 2):  # the first may be a stray file
        with suppress(ConfigError, DataError, OSError, ValueError):
            answers.add(_is_openpmd(file, engine))
        if True in answers:
            return True
    return False if answers else None


def _is_openpmd(file: Path, engine: str) -> bool:
    if engine == "zarr":
        return _is_archive(file)
    if engine != "hdf5":
        return _names_openpmd(file / "md.0")
    with file.open("rb") as opened:
        if b"basePath" in opened.read(2**20):  # spares the library a file that may be damaged
            return True
    with closing(open_store(file)) as store:
        return "openPMD" in store.attributes_of("")


def _is_archive(folder: Path) -> bool:
    from workflow.streams.archive.log import LOG  # loads Zarr

    root = folder / "zarr.json"
    return (folder / LOG).exists() or (root.exists() and b"billow_archive" in root.read_bytes())


def _names_openpmd(metadata: Path) -> bool:
    """Search BP metadata without ADIOS2, which a damaged file can crash."""
    with metadata.open("rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as data:
        return any(data.find(name) >= 0 for name in OPENPMD_NAMES)

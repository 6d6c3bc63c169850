"""Recognise output formats that Billow does not read, so that the error can name them."""

from __future__ import annotations

import re
from itertools import islice
from pathlib import Path

from workflow.errors import ConfigError
from workflow.streams.files.libraries import library_engine
from workflow.streams.files.names import glob_files, is_glob
from workflow.streams.files.series import (
    PATTERN,
    SEARCH_DEPTH,
    detect_engine,
    engine_of_content,
    find_series,
)

RECIPE = (
    "To train on it as it is, read it in a Python generator that yields a dict of arrays for each "
    "output, and run `billow init --from module:function`."
)
SUFFIXES = {
    **dict.fromkeys(("xdmf", "xmf"), "an XDMF file"),
    **dict.fromkeys(("csv", "tsv", "txt", "dat", "xyz"), "a text table or dump"),
    **dict.fromkeys(("lammpstrj", "dump"), "a LAMMPS text dump"),
    **dict.fromkeys(("dcd", "xtc", "trr", "gsd"), "a molecular dynamics trajectory"),
    "npz": "a NumPy .npz archive",
    "mat": "a MATLAB file",
    "silo": "Silo output",
    "fits": "a FITS file",
    "plt": "Tecplot output",
}
ADF = "a CGNS file in the ADF format"
FLUENT = "a file of Ansys Fluent"
FLUENT_HEAD = re.compile(rb'\s*\([01] +"')  # a comment or a header
HEADS = {
    b"<Xdmf": SUFFIXES["xdmf"],
    b"ITEM: TIMESTEP": SUFFIXES["dump"],
}
OWN_FOLDERS = (".bp", ".bp4", ".bp5", ".zarr")
PLOTFILE = "an AMReX plotfile"
ADVICE = {
    ADF: "Convert it to HDF5 with `cgnsconvert -h`. ",
    FLUENT: "Export it as EnSight Gold, or as CGNS in HDF5, which Billow reads. ",
    PLOTFILE: "In WarpX, set <diag>.format = openpmd to write a format that Billow reads. ",
    SUFFIXES["xdmf"]: "If it describes a grid, or a mesh of FEniCS, give its HDF5 file. ",
    SUFFIXES["dump"]: "LAMMPS can also write `dump h5md` or `dump netcdf`, which Billow reads. ",
}
MAX_ENTRIES = 200  # that are looked at in each folder
DEEP = 6  # levels of subfolders whose series the error names


def refuse_foreign(path: Path, *, waiting: bool = False) -> None:
    """Raise ConfigError if a resolved source is, or only contains, output in another format.

    While `waiting` for output to appear in a folder, its text files are taken for logs or input.
    """
    if PATTERN.search(path.name):
        matches = path.parent.glob(PATTERN.sub("[0-9]*", path.name))
        path = next(iter(matches), path)
    elif is_glob(path):
        files = glob_files(path)
        path = next(filter(engine_of_content, files), files[0] if files else path)
    try:
        found = _formats(path, SEARCH_DEPTH)
    except OSError:
        return  # the reader reports it
    if found := [
        match for match in found if not waiting or match[0] == path or match[1] != SUFFIXES["txt"]
    ]:
        file, name = min(found, key=lambda match: (match[1] == SUFFIXES["txt"], match[0]))
        raise foreign_format(file, name)
    if path.is_dir() and not waiting:
        _refuse_unknown_folder(path)
    elif path.is_file() and path.stat().st_size and detect_engine(path, otherwise="") == "":
        may_name_stream = waiting and (not path.suffix or Path(f"{path}.sst").exists())
        if not may_name_stream:
            raise ConfigError(f"{path} has an unknown format. {RECIPE}")


def foreign_format(file: Path, name: str) -> ConfigError:
    advice = ADVICE.get(name, "")
    return ConfigError(f"{file} is {name}, which Billow does not read. {advice}{RECIPE}")


def _refuse_unknown_folder(folder: Path) -> None:
    if engine_of_content(folder) or folder.suffix in OWN_FOLDERS:
        return
    if deeper := find_series(folder, None, DEEP):
        names = ", ".join(str(series) for series in deeper[:8])
        raise ConfigError(f"{folder} has series only in deeper folders. Give one of them: {names}")
    for depth in range(1, DEEP):
        if file := next(folder.glob("*/" * depth + "*.cgns"), None):
            pattern = folder.joinpath(*"*" * depth, f"*{file.suffix}")
            raise ConfigError(f"{folder} has files only in deeper folders. Give: '{pattern}'")
    names = ", ".join(entry.name for entry in sorted(islice(folder.iterdir(), MAX_ENTRIES))[:3])
    if not names:
        raise ConfigError(f"{folder} is empty. To wait for its files, set source.follow=true.")
    raise ConfigError(f"{folder} has only files of an unknown format, such as {names}. {RECIPE}")


def _formats(path: Path, depth: int) -> list[tuple[Path, str]]:
    if not path.exists() or path.suffix in (".sst", *OWN_FOLDERS):
        return []
    head = b""
    if path.is_file():
        with path.open("rb") as file:
            head = file.read(512)
    if head[4:].startswith(b"ADF Database"):
        return [(path, ADF)]
    if path.name.endswith((".cas", ".cas.gz")) or FLUENT_HEAD.match(head):
        return [(path, FLUENT)]
    if engine_of_content(path) or library_engine(path):
        return []
    if path.is_file():
        name = next((name for mark, name in HEADS.items() if mark in head), None)
        name = name or SUFFIXES.get(path.suffix[1:].lower())
        return [(path, name)] if name else []
    if (path / "Header").is_file() and (path / "Level_0").is_dir():
        return [(path, PLOTFILE)]
    entries = islice(path.iterdir(), MAX_ENTRIES) if depth >= 0 and path.is_dir() else ()
    return [match for entry in entries for match in _formats(entry, depth - 1)]

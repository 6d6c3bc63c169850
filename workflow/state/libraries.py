"""Tell installed libraries from the user's own code, by the metadata of packages."""

from __future__ import annotations

import csv
import importlib.metadata
import json
import sys
import sysconfig
from contextlib import suppress
from functools import cache
from pathlib import Path
from urllib.parse import unquote, urlparse

STANDARD = (sysconfig.get_path("stdlib"), sysconfig.get_path("platstdlib"))
SITE_FOLDERS = {"site-packages", "dist-packages"}  # CMake installs into them without metadata


def import_root(module: str, file: Path) -> Path:
    """Return the folder of the search path in which a module's file was found."""
    depth = module.count(".") + (file.stem == "__init__")
    return file.parents[min(depth, len(file.parents) - 1)]


def is_installed(module: str, file: Path) -> bool:
    """Return whether an installer has put a module's file in its place."""
    if str(file).startswith(STANDARD) or SITE_FOLDERS.intersection(file.parts):
        return True
    root = import_root(module, file)
    return str(file.relative_to(root)) in _recorded_files(root)


def editable_project(file: Path) -> Path | None:
    """Return the folder of the editable installation that a file lies in, if any."""
    projects = _editable_projects(tuple(sys.path))
    return next((folder for folder in file.resolve().parents if folder in projects), None)


@cache
def _recorded_files(root: Path) -> frozenset[str]:
    """Return the files that the packages in a folder list. A source tree has no such record."""
    files: set[str] = set()
    for package in importlib.metadata.distributions(path=[str(root)]):
        rows = csv.reader((package.read_text("RECORD") or "").splitlines())
        files.update(row[0] for row in rows if row)
    return frozenset(files)


@cache
def _editable_projects(search_path: tuple[str, ...]) -> frozenset[Path]:
    projects = set()
    for package in importlib.metadata.distributions(path=[*search_path]):
        with suppress(ValueError, KeyError, TypeError):  # most have no such file; see PEP 610
            origin = json.loads(package.read_text("direct_url.json") or "")
            if origin["dir_info"]["editable"]:
                projects.add(Path(unquote(urlparse(origin["url"]).path)).resolve())
    return frozenset(projects)

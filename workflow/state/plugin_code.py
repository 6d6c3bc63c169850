"""Record the user's plug-in files, and tell later which of them have changed."""

from __future__ import annotations

import ast
import hashlib
import logging
import os
import re
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from importlib.machinery import EXTENSION_SUFFIXES, PathFinder
from itertools import islice
from pathlib import Path
from typing import Any

from workflow.plugins import SHIPPED, with_module_name
from workflow.state.libraries import editable_project, import_root, is_installed
from workflow.utils import saved_objects

log = logging.getLogger(__name__)

KEY = "code"  # of checkpoint.json and of an export's header
FOLDER = "code"  # in a run folder
OWN = {*SHIPPED, "billow", "benchmarks"}
REFERENCE = re.compile(r"([A-Za-z_][\w.]*):[A-Za-z_][\w.]*")
MAX_FILES = 200  # that are recorded, the nearest to the plug-ins first


def references(value: Any) -> Iterator[str]:
    """Yield each "package.module:Name" in nested JSON values."""
    if isinstance(value, dict | list | tuple):
        for item in value.values() if isinstance(value, dict) else value:
            yield from references(item)
    elif isinstance(value, str) and REFERENCE.fullmatch(use := with_module_name(value)):
        yield use


def user_files(specs: Any) -> dict[str, Path]:
    """Return the files of `user_modules` that are recorded, by module."""
    return dict(islice(user_modules(specs), MAX_FILES))


def user_modules(specs: Any) -> Iterator[tuple[str, Path]]:
    """Yield the user's code: the names and files of the plug-ins, and of what they import.

    An editable installation is the user's if it holds a plug-in, and is a library otherwise.
    """
    named = [use.partition(":")[0] for use in references(specs)]
    for use in filter(saved_objects.is_saved, references(specs)):
        named += sorted(saved_objects.modules_of(use) - {saved_objects.PACKAGE})
    homes = [*filter(None, map(_file_of, named))]
    waiting = deque(named)
    found = set()
    while waiting:
        name = waiting.popleft()
        if name in found or (file := _file_of(name)) is None:
            continue
        if file in homes or editable_project(file) in (None, *map(editable_project, homes)):
            found.add(name)
            yield name, file
            waiting += _imports(name, file)


def _imports(module: str, file: Path) -> Iterator[str]:
    """Yield a module's packages, and all that it may import, also inside its functions."""
    package = module.split(".")[: None if file.stem == "__init__" else -1]
    yield from (".".join(package[: end + 1]) for end in range(len(package)))
    with suppress(SyntaxError, ValueError):  # it is compiled, or was edited after its import
        for node in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                parents = package[: len(package) + 1 - node.level] if node.level else []
                base = ".".join(filter(None, [*parents, node.module]))
                yield from (base, *(f"{base}.{alias.name}" for alias in node.names))


def _locate(module: str) -> tuple[str | None, Any]:
    """Return a module's file and the folders of its submodules, without importing anything."""
    if module in sys.modules:
        known = getattr(sys.modules[module], "__dict__", {})
        return known.get("__file__"), known.get("__path__", ())
    parent, _, name = module.rpartition(".")
    spec = PathFinder.find_spec(name, [*_locate(parent)[1]] if parent else [*sys.path, os.getcwd()])
    return (spec.origin, spec.submodule_search_locations or ()) if spec else (None, ())


def _file_of(module: str) -> Path | None:
    """Return the file of a module, unless it is installed or Billow's."""
    file = Path(_locate(module)[0] or "")
    if module.partition(".")[0] in OWN or not file.name.endswith((".py", *EXTENSION_SUFFIXES)):
        return None
    return file if not is_installed(module, file) and file.is_file() else None


def describe_code(model: Any, transforms: Any) -> dict[str, dict[str, str]]:
    """Return digests of the "files" behind the specs, and of the code of each of "transforms"."""
    files = user_files([model, transforms])
    own = (use for use in references(transforms) if use.partition(":")[0] in files)
    return {
        "files": {module: _digest(file.read_bytes()) for module, file in files.items()},
        "transforms": {use: _definition_digest(use) for use in own},
    }


def copy_code(specs: Any, run: Path) -> None:
    """Copy the user's files into a run folder. A changed one goes into a folder of its own."""
    for module, file in user_files(specs).items():
        with suppress(OSError):  # the run does not need them
            content = file.read_bytes()
            name = file.relative_to(import_root(module, file))
            copy = run / FOLDER / name
            if copy.exists() and copy.read_bytes() != content:
                copy = run / FOLDER / _digest(content) / name
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(content)


def changed_files(facts: Mapping[str, Any]) -> list[Path]:
    """Return the files that differ from those of a checkpoint or an export."""
    known = facts.get(KEY, {}).get("files", {})
    files = ((_file_of(module), digest) for module, digest in known.items())
    return [file for file, digest in files if file and _digest(file.read_bytes()) != digest]


def warn_of_changed_transforms(facts: Mapping[str, Any]) -> None:
    """Warn of each loaded transform or normaliser whose definition has changed."""
    changed = changed_files(facts)
    for use, digest in facts.get(KEY, {}).get("transforms", {}).items():
        file = _file_of(use.partition(":")[0])
        if file in changed and _definition_digest(use) != digest:
            log.warning(
                "The code of '%s' in %s has changed since the training, so the model may get "
                "other inputs. The run folder has the earlier code in %s/.",
                *(use, file, FOLDER),
            )


def _definition_digest(use: str) -> str:
    """Hash the statements of a module that a name depends on, without comments and layout."""
    module, _, name = use.partition(":")
    try:
        statements = ast.parse(Path(str(_file_of(module))).read_bytes()).body
    except (SyntaxError, ValueError):  # it was edited after its import
        return ""
    needed, used = {name}, set[ast.stmt]()
    while new := {s for s in statements if s not in used and needed & _defined_by(s)}:
        used |= new
        needed |= {node.id for s in new for node in ast.walk(s) if isinstance(node, ast.Name)}
    return _digest("\n".join(ast.unparse(s) for s in statements if s in used).encode())


def _defined_by(statement: ast.stmt) -> set[str]:
    if isinstance(statement, ast.FunctionDef | ast.ClassDef):
        return {statement.name}
    names = (node for node in ast.walk(statement) if isinstance(node, ast.Name))
    return {node.id for node in names if isinstance(node.ctx, ast.Store)}


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:16]

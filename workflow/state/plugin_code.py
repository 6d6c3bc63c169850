"""Record the user's plug-in files, and tell later which of them have changed."""

from __future__ import annotations

import hashlib
import logging
import os
import re
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from importlib.machinery import EXTENSION_SUFFIXES, PathFinder
from itertools import islice
from pathlib import Path
from typing import Any

from workflow.data import saved_objects
from workflow.data.contract.definitions import definition, imported_names
from workflow.data.plugins import SHIPPED, with_module_name
from workflow.errors import ChangedCode
from workflow.state.libraries import editable_project, import_root, is_installed
from workflow.system.credentials import assigns_credential

log = logging.getLogger(__name__)

KEY = "code"  # of checkpoint.json and of an export's header
FOLDER = "code"  # in a run folder
OWN = {*SHIPPED, "billow", "benchmarks"}
HOME = Path(__file__).resolve().parents[2]  # of these packages
MODEL, TRANSFORMS = "model", "transforms"  # the parts whose definitions are recorded
RESTORE = f"The run folder has the earlier code in {FOLDER}/."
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
    for _, origin in imported_names(module, file):
        yield from filter(None, [origin.rpartition(".")[0], origin])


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
    if not file.name.endswith((".py", *EXTENSION_SUFFIXES)):
        return None
    package = module.partition(".")[0]
    if package in OWN and file.resolve().is_relative_to(HOME / package):
        return None
    return file if not is_installed(module, file) and file.is_file() else None


def describe_code(model: Mapping[str, Any], transforms: Any) -> dict[str, dict[str, str]]:
    """Return digests of the "files" behind the specs, and of the definitions that each part uses.

    The model's loss is left out of the latter, because predictions do not depend on it.
    """
    files = user_files([model, transforms])
    predicting = {key: value for key, value in model.items() if key != "loss"}
    return {
        "files": {module: _digest(file.read_bytes()) for module, file in files.items()},
        MODEL: _definition_digests(predicting, files),
        TRANSFORMS: _definition_digests(transforms, files),
    }


def _definition_digests(specs: Any, files: Mapping[str, Path]) -> dict[str, str]:
    """Hash the definition of each plug-in, and of what it needs from the user's other files."""
    digests: dict[str, str] = {}
    waiting = deque(use.replace(":", ".") for use in references(specs))
    seen = set(waiting)
    while waiting:
        dotted = waiting.popleft()
        module = max((m for m in files if dotted.startswith(f"{m}.")), key=len, default=None)
        if module is None:
            continue
        name = dotted.removeprefix(f"{module}.").partition(".")[0]
        found = definition(module, files[module], name)
        if found.text:
            digests[f"{module}:{name}"] = _digest(found.text.encode())
        waiting += sorted(found.needs - seen)
        seen |= found.needs
    return digests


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
            shared = 0 if assigns_credential(content) else file.stat().st_mode & 0o066
            copy.touch(0o600 | shared)
            copy.write_bytes(content)


def changed_files(facts: Mapping[str, Any]) -> list[Path]:
    """Return the files that differ from those of a checkpoint or an export."""
    known = facts.get(KEY, {}).get("files", {})
    files = ((_file_of(module), digest) for module, digest in known.items())
    return [file for file, digest in files if file and _digest(file.read_bytes()) != digest]


def verify_definitions(facts: Mapping[str, Any], part: str) -> None:
    """Raise ChangedCode if a definition that the MODEL or the TRANSFORMS use has changed."""
    changed = changed_files(facts)
    for use, digest in facts.get(KEY, {}).get(part, {}).items():
        module, _, name = use.partition(":")
        file = _file_of(module)
        if file is None or file not in changed:
            continue
        if _digest(definition(module, file, name).text.encode()) != digest:
            effect = "may compute something else" if part == MODEL else "may get other inputs"
            raise ChangedCode(
                f"The code of '{use}' in {file} has changed since the training, so the model "
                f"{effect}. {RESTORE}"
            )


@contextmanager
def changed_code(*, allowed: bool, option: str = "--allow-changed-code") -> Iterator[None]:
    """Turn a ChangedCode into a warning if it is allowed, and otherwise name the option for it."""
    try:
        yield
    except ChangedCode as e:
        if not allowed:
            raise ChangedCode(f"{e} To use the model as it is now, add {option}.") from None
        log.warning("%s", e)


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:16]

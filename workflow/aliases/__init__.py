"""Keep the module paths, names and arguments of earlier releases working.

To move a module, or rename a released name or argument, add a line to `workflow.aliases.tables`.
Released classes that no run needs are in `workflow.compat.adapters`, which nothing else imports.

An old module path imports the same module object as its new path, so `isinstance`, unpickling and
`use:` strings work with either. Old names are served by a module `__getattr__`: they can be read,
but patching one does not affect code that uses the new name. Type checkers do not see the aliases,
so mypy rejects them inside this project.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import cache
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any

from workflow.aliases.keywords import accept_old_keywords
from workflow.aliases.tables import KEYWORDS, MODULES, NAMES


def install(package: str) -> None:
    """Enable the aliases of a top-level package. Call this from its `__init__`."""
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())
    _add_aliases(sys.modules[package])


def canonical(path: str) -> str:
    """Return the current spelling of "package.module:Name" without importing anything.

    Paths that have no alias are returned unchanged.
    """
    path = _in_current_module(path)
    renamed = _renames().get(path)
    return path if renamed is None else canonical(renamed)


def canonical_specs(value: Any) -> Any:
    """Return a copy of nested JSON values in which plug-ins have their current paths and keys."""
    if isinstance(value, list):
        return [canonical_specs(item) for item in value]
    if not isinstance(value, dict):
        return value
    spec = {key: canonical_specs(item) for key, item in value.items()}
    if not isinstance(spec.get("use"), str):
        return spec
    spec["use"] = canonical(spec["use"])
    renamed = _keywords().get(spec["use"], {})
    return {renamed.get(key, key): item for key, item in spec.items()}


def other_spellings(use: str, key: str) -> set[str]:
    """Return the other names of a field of the plug-in "package.module:Name"."""
    renamed = _keywords().get(canonical(use), {})
    current = renamed.get(key, key)
    return {current, *(old for old, new in renamed.items() if new == current)} - {key}


def _current_module(name: str) -> str:
    while name in MODULES:
        name = MODULES[name]
    return name


def _in_current_module(path: str) -> str:
    module, colon, name = path.partition(":")
    return _current_module(module) + colon + name


@cache
def _renames() -> dict[str, str]:
    """Return `NAMES` with current module paths as keys and full paths as values."""
    return {
        _in_current_module(old): new if ":" in new else f"{old.partition(':')[0]}:{new}"
        for old, new in NAMES.items()
    }


@cache
def _keywords() -> dict[str, dict[str, str]]:
    """Return `KEYWORDS` with current paths as keys."""
    found = {}
    for path, renamed in KEYWORDS.items():
        module, _, name = path.partition(":")
        owner, dot, method = name.partition(".")
        found[canonical(f"{module}:{owner}") + dot + method] = renamed
    return found


@cache
def _modules_with_aliases() -> frozenset[str]:
    parents = {old.rpartition(".")[0] for old in MODULES}
    homes = {path.partition(":")[0] for path in [*_renames(), *_keywords()]}
    return frozenset({*MODULES, *parents, *homes})


def _add_aliases(module: ModuleType) -> None:
    """Make a module serve its old names and old submodules, and accept old keywords."""
    namespace, own = vars(module), module.__name__
    for path, renamed in _keywords().items():
        home, _, name = path.partition(":")
        if home == own:
            accept_old_keywords(module, name, renamed)
    fallback = namespace.get("__getattr__")

    def get(name: str) -> Any:
        path, submodule = f"{own}:{name}", f"{own}.{name}"
        if submodule in MODULES:
            return import_module(submodule)
        # `from package import submodule` tries the attribute first; that must import nothing else.
        if (
            not name.startswith("__")
            and (current := canonical(path)) != path
            and PathFinder.find_spec(submodule, namespace.get("__path__", [])) is None
        ):
            home, _, new = current.partition(":")
            return getattr(import_module(home), new)
        if fallback is not None:
            return fallback(name)
        raise AttributeError(f"module {own!r} has no attribute {name!r}")

    def names() -> list[str]:
        forwarded = dir(import_module(MODULES[own])) if own in MODULES else []
        return sorted({*namespace, *namespace.get("__all__", ()), *forwarded})

    namespace["__getattr__"] = get
    namespace.setdefault("__dir__", names)


class _Finder:
    """Find old module paths, and current modules that have old names."""

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if path is None or name not in _modules_with_aliases():
            return None
        # A module that became a package, such as workflow.config, is loaded from its files.
        if name in MODULES and not MODULES[name].startswith(f"{name}."):
            return ModuleSpec(name, _MovedLoader())  # type: ignore[arg-type]
        spec = PathFinder.find_spec(name, path, target)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _AliasingLoader(name, spec.loader.path)
        return spec


class _AliasingLoader(SourceFileLoader):
    """Load a source file and add its aliases."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _add_aliases(module)


class _MovedLoader:
    """Load an old module path as the module that replaced it."""

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(_current_module(module.__name__))

    def get_code(self, name: str) -> CodeType:
        """Support `python -m old.path`."""
        call = f"run_module({_current_module(name)!r}, run_name='__main__', alter_sys=True)"
        return compile(f"import runpy; runpy.{call}", name, "exec")

"""Name the classes, functions and modules in a Python config, for other processes."""

from __future__ import annotations

import dataclasses
import importlib.util
import inspect
import re
import sys
from functools import partial
from pathlib import Path
from typing import Any

from workflow.data import plugins, saved_objects
from workflow.errors import ConfigError

GUARD = re.compile(r"""^(el)?if\b.*__name__\s*==\s*["']__main__["']""", re.MULTILINE)


def is_code(value: object) -> bool:
    """Return whether a value is a class, a function, a module or any other callable."""
    return callable(value)


def as_use(value: Any, where: str) -> dict[str, Any]:
    """Return `{"use": "module:name", ...}` for a value that `is_code`, or raise ConfigError."""
    if isinstance(value, partial):
        if value.args:
            raise ConfigError(f"{where}: give the arguments of a partial as keywords.")
        return as_use(value.func, where) | value.keywords
    return {"use": _importable_name(value) or saved_objects.save(value, where)}


def plugin_values(plugin: Any) -> dict[str, Any]:
    """Return the `use` mapping of a dataclass instance. Its values may still be objects."""
    if isinstance(plugin, plugins.Call):
        return {"use": plugin.use if plugin.where else plugin.target, **plugin.arguments}
    fields = (field.name for field in dataclasses.fields(plugin) if field.init)
    return {"use": type(plugin), **{name: getattr(plugin, name) for name in fields}}


def advice_for(value: object) -> str:
    """Return what to write in place of an object that a config cannot hold."""
    if hasattr(value, "state_dict"):  # an optimizer or a scheduler, which is bound to its weights
        return (
            f"Give its class and arguments instead: {{'use': {type(value).__name__}, "
            "'argument': ...}. Each actor builds its own."
        )
    if inspect.isgenerator(value):
        return (
            f"Give the function without calling it: {{'use': {value.__name__}, 'argument': ...}}."
        )
    return "Use text, numbers, paths, lists, mappings, classes, functions and modules."


def _importable_name(value: Any) -> str | None:
    """Return the "module:name" by which another process can import an object, if any."""
    name = getattr(value, "__name__", "")
    module = getattr(value, "__module__", None) or ""
    if not name or getattr(sys.modules.get(module), name, None) is not value:
        return None
    importable = _script_module() if module == "__main__" else module
    return importable and f"{importable}:{name}"


def _script_module() -> str | None:
    """Return the name under which the running script can be imported without running it again."""
    main = sys.modules["__main__"]
    file = Path(getattr(main, "__file__", None) or "")
    module = main.__spec__.name if getattr(main, "__spec__", None) and main.__spec__ else file.stem
    if module == "__main__" or not module.replace(".", "_").isidentifier():
        return None
    found = importlib.util.find_spec(module)
    if found is None or Path(found.origin or "").resolve() != file.resolve():
        return None
    return module if GUARD.search(file.read_text(errors="replace")) else None

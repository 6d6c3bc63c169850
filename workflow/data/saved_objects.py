"""Give a name to classes, functions and modules that other processes cannot import.

An object from a notebook is pickled by value into the user's own data folder, and a config names
it "__main__.DIGEST:Name". Every process of that user can then load it, also after the notebook has
ended. The pickles are never in a run folder or an export, which may come from someone else.
"""

from __future__ import annotations

import dis
import hashlib
import io
import logging
import os
import pickle
import pickletools
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from workflow.errors import ConfigError
from workflow.migrations.names import current_path
from workflow.system.files import replacing

log = logging.getLogger(__name__)

VERSION = 1
PACKAGE = "__main__"
USE = re.compile(rf"{PACKAGE}\.([0-9a-f]{{16}}):(\w+)")
OBSERVERS = ("callbacks", "loggers")  # config keys whose objects do not determine the model
LARGE_BYTES = 2**28

_originals: dict[object, tuple[str, Any]] = {}  # with their last names, in the order of saving
_changeable: set[object] = set()  # keys of those that use global values
_loaded: WeakValueDictionary[str, Any] = WeakValueDictionary()
_class_names: WeakKeyDictionary[type, str] = WeakKeyDictionary()


def is_module(value: object) -> bool:
    """Return whether a value is an instance of `torch.nn.Module`, without importing PyTorch."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.nn.Module)


def folder() -> Path:
    """Return where the objects are. Pickled code is valid for only one version of Python."""
    data = Path(os.environ.get("XDG_DATA_HOME", ""))
    if not data.is_absolute():
        data = Path.home() / ".local" / "share"
    return data / "billow" / f"objects-{VERSION}" / str(sys.implementation.cache_tag)


def save(value: Any, where: str) -> str:
    """Save an object as it is now, and return its name. `where` is its config key.

    Raises:
        ConfigError: It cannot be pickled, or the folder cannot be written.
    """
    label = re.sub(r"\W", "", getattr(value, "__name__", type(value).__name__))
    try:
        saved = _for_training(value) if is_module(value) else value
        content, uses_globals = _pickled(saved)
    except Exception as e:  # the object's own code can raise anything
        raise ConfigError(
            f"{where}: {label} cannot be sent to other processes ({e}). Create such values inside "
            "the function or the constructor that uses them."
        ) from e
    digest = _digest(content)
    file = folder() / f"{digest}.pickle"
    if not file.exists():
        _write(file, content, where)
    use = f"{PACKAGE}.{digest}:{label}"
    # Modules may be large, so only the last one of each class is kept.
    key = (type(value),) if is_module(value) else id(value)
    _originals.pop(key, None)
    _originals[key] = use, saved
    if uses_globals and not where.startswith(OBSERVERS):
        _changeable.add(key)
    return _named(saved, use)


def forget_changeable() -> None:
    """End a run. From now on, objects that a later cell could change come from their copies."""
    while _changeable:
        _originals.pop(_changeable.pop(), None)


def _pickled(value: Any) -> tuple[bytes, bool]:
    """Pickle an object, and say whether its code reads a notebook's variables or definitions."""
    import cloudpickle

    used: list[object] = []

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
        def reducer_override(self, part: object) -> object:
            reduced = super().reducer_override(part)
            if isinstance(part, FunctionType) and reduced is not NotImplemented:
                known = part.__globals__
                used.extend(known[name] for name in _globals_of(part.__code__) if name in known)
            return reduced

    file = io.BytesIO()
    Pickler(file).dump(value)
    return file.getvalue(), not all(isinstance(one, ModuleType) for one in used)


def _globals_of(code: CodeType) -> Iterator[str]:
    yield from (one.argval for one in dis.get_instructions(code) if one.opname == "LOAD_GLOBAL")
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _globals_of(inner)


def modules_of(use: str) -> set[str]:
    """Return the loaded modules that a saved object names."""
    with suppress(OSError, ValueError):
        operations = pickletools.genops(_file(use).read_bytes())
        return {text for _, text, _ in operations if isinstance(text, str) and text in sys.modules}
    return set()


def _file(use: str) -> Path:
    return folder() / f"{use.partition(':')[0].partition('.')[2]}.pickle"


def _for_training(module: Any) -> Any:
    """Copy a module to the CPU. One that was left in eval mode as a whole is to be trained."""
    from workflow.data.module_copy import copy_network

    copy = copy_network(module).cpu()
    return copy if copy.training else copy.train()


def _write(file: Path, content: bytes, where: str) -> None:
    try:
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with replacing(file) as new:
            new.write_bytes(content)
    except OSError as e:
        raise ConfigError(
            f"{where}: cannot save the object in {file.parent}: {e}. Set XDG_DATA_HOME to another "
            "folder of your own."
        ) from e
    if len(content) > LARGE_BYTES:
        log.warning(
            "%s: the object and the values that it uses take %d MiB in %s.",
            *(where, len(content) >> 20, file),
        )


def is_saved(use: str) -> bool:
    """Return whether a name has the form that `save` gives."""
    return USE.fullmatch(use) is not None


def load(use: str, where: str) -> Any:
    """Return the object of a name: the original, if this process has it and it was not changed.

    Raises:
        ConfigError: The object is not in this user's folder, or cannot be loaded.
    """
    originals = (own for name, own in reversed(_originals.values()) if name == use)
    value = next(originals, _loaded.get(use))
    if value is None:
        value = _read(use, where)
        with suppress(TypeError):  # it has no weak references
            _loaded[use] = value
    _named(value, use)
    return value


def module_sizes(uses: Iterable[str]) -> dict[str, int]:
    """Return the number of parameters of each saved module among these names."""
    sizes = {}
    for use in filter(is_saved, uses):
        if is_module(module := load(use, use)):
            with suppress(ValueError):  # it has lazy layers
                sizes[use] = sum(parameter.numel() for parameter in module.parameters())
    return sizes


def name_of(cls: object) -> str | None:
    """Return the name under which a class was last saved or loaded, if any."""
    return _class_names.get(cls) if isinstance(cls, type) else None


def _named(value: Any, use: str) -> str:
    if isinstance(value, type):
        _class_names[value] = use
    return use


def _read(use: str, where: str) -> Any:
    label = use.partition(":")[2]
    file = _file(use)
    try:
        content = file.read_bytes()
    except OSError as e:
        raise ConfigError(
            f"{where}: {label} was given to Billow as a Python object, and its copy {file} cannot "
            f"be read ({e.strerror}). Use the account and the Python version of that run, or copy "
            "the file here. A .pt2 or ONNX export needs no such file."
        ) from e
    if _digest(content) != file.stem:
        raise ConfigError(f"{where}: {file}, the saved copy of {label}, is damaged.")
    try:
        return _Unpickler(io.BytesIO(content)).load()
    except Exception as e:  # such as a module that is no longer installed
        raise ConfigError(f"{where}: the saved copy of {label} cannot be loaded: {e!r}.") from e


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:16]


class _Unpickler(pickle.Unpickler):
    """Makes new classes. cloudpickle would overwrite the methods of the notebook's own."""

    def find_class(self, module: str, name: str) -> Any:
        module, _, name = current_path(f"{module}:{name}").partition(":")
        found: Callable[..., Any] = super().find_class(module, name)
        if name != "_make_skeleton_class":
            return found
        return lambda *arguments: found(*arguments[:4], None, *arguments[5:])  # no tracking ID

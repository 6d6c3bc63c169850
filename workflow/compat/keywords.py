"""Let a function or class accept the released spellings of its arguments and attributes."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from functools import wraps
from operator import attrgetter
from types import ModuleType
from typing import Any

OLD_KEYWORDS = "_old_keywords"  # the attribute of a class that holds {old: new}


def accept_old_keywords(module: ModuleType, name: str, renamed: Mapping[str, str]) -> None:
    """Adapt "function", "Class" or "Class.method" in a module, given {old name: new name}."""
    owner_name, _, attribute = name.rpartition(".")
    owner = attrgetter(owner_name)(module) if owner_name else module
    target = inspect.getattr_static(owner, attribute)
    if isinstance(target, classmethod | staticmethod):
        setattr(owner, attribute, type(target)(_translating(target.__func__, renamed)))
    elif isinstance(target, type):
        _adapt_class(target, renamed)
    else:
        setattr(owner, attribute, _translating(target, renamed))


def current_keywords(cls: type, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of a class under their current names.

    Raises:
        ValueError: Both spellings of an argument are given.
    """
    renamed = getattr(cls, OLD_KEYWORDS, {})
    for old, new in renamed.items():
        if old in values and new in values:
            raise ValueError(f"'{old}' and '{new}' are two spellings of one key. Remove '{old}'.")
    return {renamed.get(key, key): value for key, value in values.items()}


def _adapt_class(cls: Any, renamed: Mapping[str, str]) -> None:
    setattr(cls, OLD_KEYWORDS, {**getattr(cls, OLD_KEYWORDS, {}), **renamed})
    for old, new in renamed.items():
        setattr(cls, old, _forwarding(new))
    cls.__init__ = _translating(cls.__init__, renamed)


def _forwarding(name: str) -> property:
    return property(attrgetter(name), lambda instance, value: setattr(instance, name, value))


def _translating(function: Callable[..., Any], renamed: Mapping[str, str]) -> Callable[..., Any]:
    """Return a function that takes the old keywords too, and lists them in its signature."""
    signature = inspect.signature(function)
    arguments = {old: new for old, new in renamed.items() if new in signature.parameters}
    if not arguments:
        return function

    @wraps(function)
    def translate(*positional: Any, **keywords: Any) -> Any:
        # The old spelling wins, because `dataclasses.replace` also passes every current field.
        for old in arguments.keys() & keywords.keys():
            keywords[arguments[old]] = keywords.pop(old)
        return function(*positional, **keywords)

    added = [
        inspect.Parameter(old, inspect.Parameter.KEYWORD_ONLY, default=None) for old in arguments
    ]
    parameters = sorted([*signature.parameters.values(), *added], key=attrgetter("kind"))
    translate.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    return translate

"""Let a function or class accept the released spellings of its arguments and attributes."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from dataclasses import FrozenInstanceError, is_dataclass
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


def batch_size_method(optimizer: Any) -> Any:
    """Return an optimizer plug-in's `for_batch_size` under either of its names, or None."""
    if hasattr(type(optimizer), "for_batch_size") or not hasattr(optimizer, "for_rows"):
        return getattr(optimizer, "for_batch_size", None)
    return optimizer.for_rows


def _adapt_class(cls: Any, renamed: Mapping[str, str]) -> None:
    own = vars(cls).get(OLD_KEYWORDS)
    setattr(cls, OLD_KEYWORDS, {**getattr(cls, OLD_KEYWORDS, {}), **renamed})
    for old, new in renamed.items():
        is_method = inspect.isfunction(inspect.getattr_static(cls, new, None))
        setattr(cls, old, _method_alias(cls, new) if is_method else _attribute_alias(new))
    if "model_fields" in dir(cls):  # a config section, which translates its keys itself
        cls.__signature__ = _with_old_keywords(inspect.signature(cls), renamed)
        return
    is_native = renamed.keys() <= inspect.signature(cls.__init__).parameters.keys() and not own
    constructor = _adapt_constructor(cls)
    if own is None:  # a class has several entries if it has several paths
        _adapt_future_subclasses(cls, constructors=is_dataclass(cls) and is_native)
        if is_dataclass(cls) and not is_native:  # or each training step would come here
            _adapt_generated_constructors(cls)
    if is_dataclass(cls) and "__new__" in vars(cls):
        vars(cls)["__new__"].__func__.__signature__ = inspect.signature(constructor)


def _attribute_alias(name: str) -> property:
    def assign(instance: Any, value: Any) -> None:
        try:
            setattr(instance, name, value)
        except FrozenInstanceError:  # only `object.__setattr__(self, old, value)` gets this far
            object.__setattr__(instance, name, value)

    return property(attrgetter(name), assign)


def _method_alias(cls: type, name: str) -> Callable[..., Any]:
    """Return a method that calls this class's version, so that `super().old()` terminates."""

    @wraps(getattr(cls, name))
    def alias(*positional: Any, **keywords: Any) -> Any:
        return getattr(cls, name)(*positional, **keywords)

    return alias


def _adapt_constructor(cls: Any) -> Callable[..., Any]:
    constructor = _translating(cls.__init__, getattr(cls, OLD_KEYWORDS))
    if constructor is not cls.__init__:
        cls.__init__ = constructor
    return constructor


def _adapt_future_subclasses(cls: Any, *, constructors: bool) -> None:
    """Make what a subclass defines under an old name override the new name."""
    own_hook = vars(cls).get("__init_subclass__")

    def hook(subclass: Any, /, **options: Any) -> None:
        for old, new in getattr(cls, OLD_KEYWORDS).items():
            _override(subclass, old, new)
        is_users = not subclass.__module__.startswith(("workflow.", "learners."))
        if constructors and is_users and subclass.__new__ is object.__new__:
            _adapt_generated_constructors(subclass)
        if own_hook is None:
            super(cls, subclass).__init_subclass__(**options)
        else:
            own_hook.__func__(subclass, **options)

    cls.__init_subclass__ = classmethod(hook)


def _override(subclass: type, old: str, new: str) -> None:
    defined = vars(subclass)
    if inspect.isfunction(defined.get(new)) and old not in defined:
        setattr(subclass, old, defined[new])
    if new in defined:
        return
    if old in defined:
        value = defined[old]
        setattr(subclass, new, value)
        if not hasattr(value, "__get__"):  # a default value must not hide the attribute's alias
            delattr(subclass, old)
    annotations = inspect.get_annotations(subclass)
    if old in annotations:  # `@dataclass` runs after this, and would add a second field
        annotations[new] = annotations.pop(old)
        subclass.__annotations__ = annotations


def _adapt_generated_constructors(cls: Any) -> None:
    """Let subclasses that are dataclasses take the old keywords too.

    `@dataclass` writes their `__init__` after `__init_subclass__` has run. It is therefore adapted
    in `__new__`, when it is first called with an old keyword.
    """

    def create(subclass: Any, /, *positional: Any, **keywords: Any) -> Any:
        if not keywords.keys().isdisjoint(getattr(cls, OLD_KEYWORDS)):
            _adapt_constructor(subclass)
        return super(cls, subclass).__new__(subclass)

    cls.__new__ = staticmethod(create)


def _translating(function: Callable[..., Any], renamed: Mapping[str, str]) -> Callable[..., Any]:
    """Return a function that takes the old keywords too, and lists them in its signature."""
    signature = inspect.signature(function)
    known = signature.parameters
    arguments = {old: new for old, new in renamed.items() if new in known and old not in known}
    if not arguments:
        return function

    @wraps(function)
    def translate(*positional: Any, **keywords: Any) -> Any:
        # The old spelling wins, because `dataclasses.replace` also passes every current field.
        if keywords:
            for old in arguments.keys() & keywords.keys():
                keywords[arguments[old]] = keywords.pop(old)
        return function(*positional, **keywords)

    translate.__signature__ = _with_old_keywords(signature, arguments)  # type: ignore[attr-defined]
    return translate


def _with_old_keywords(
    signature: inspect.Signature, renamed: Mapping[str, str]
) -> inspect.Signature:
    added = [
        inspect.Parameter(old, inspect.Parameter.KEYWORD_ONLY, default=None)
        for old, new in renamed.items()
        if new in signature.parameters
    ]
    parameters = sorted([*signature.parameters.values(), *added], key=attrgetter("kind"))
    return signature.replace(parameters=parameters)

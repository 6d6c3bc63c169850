"""Load and build plug-ins: `use: package.module:Name`, with the other keys as its fields.

`workflow` imports no plug-in package directly. The class that a config names is imported here, and
its fields are validated against the types of its dataclass.
"""

from __future__ import annotations

import dataclasses
import difflib
import enum
import importlib.util
import inspect
import logging
import math
import os
import re
import reprlib
import types
import typing
from annotationlib import Format, ForwardRef
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import PydanticUserError, TypeAdapter, ValidationError

from workflow.data import saved_objects
from workflow.data.habits import form_hint, habit_hint
from workflow.errors import ConfigError, add_context
from workflow.migrations.names import field_hint, path_hint
from workflow.migrations.stored_text import StoredText
from workflow.system.guest import search_working_folder
from workflow.system.tracebacks import SHIPPED as SHIPPED
from workflow.system.tracebacks import shorten as shorten

log = logging.getLogger(__name__)

PLAIN = {  # clearer messages for some of pydantic's error types
    "float_parsing": "must be a plain number, without a unit",
    "int_parsing": "must be a valid integer, such as 200 or 1e4",
    "int_parsing_size": "is too large",
    "int_from_float": "must be a whole number",
    "string_type": "must be text; put quotes around a number or yes/no/on/off",
    "tuple_type": "must be a list, such as [48, 96]",
    "list_type": "must be a list, such as [48, 96]",
    "dict_type": "must be a mapping of keys to values",
    "model_type": "must be a mapping of keys to values",
}
MAX_COUNT = 10**9  # of steps, samples and other counts
MAX_PARTICLES = 10**8  # in one sample or generated point cloud
MAX_SIZE = 2**20  # of an axis: grid cells, frequencies, bins, layer width, samples of a batch
MAX_REPEATS = 4096  # of processes of one kind, threads, network blocks
MAX_SECONDS = 10**9
BOOLEANS = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
NUMBER = re.compile(r"[-+]?([0-9][0-9_]*(\.[0-9_]*)?|\.[0-9]+)([eE][-+]?[0-9]+)?\Z")


# ---------------------------------------------------------------- field values


def show(value: object) -> str:
    """Return a short repr of a value for an error message."""
    return shorten(repr(value) if isinstance(value, str) else reprlib.repr(value), 100)


def explain(error: Mapping[str, Any]) -> str:
    """Describe one pydantic error, without its location."""
    if error["type"] == "missing":
        return "is required."
    if error["type"] == "value_error":
        return f"{error['msg'].removeprefix('Value error, ').rstrip('.')}."
    message = PLAIN.get(error["type"], error["msg"].replace("Input should", "must"))
    given = error["input"]
    lacks_brackets = isinstance(given, str) and (given[:1].isalpha() or "," in given)
    if error["type"] in ("tuple_type", "list_type") and lacks_brackets:
        message = f"must be a list, such as [{shorten(given.strip('()'), 60)}]"
    if isinstance(given, str) and given == "None":
        message += "; YAML writes None as null"
    return f"{message} (got {show(error['input'])})."


def parse_number(text: str) -> int | float | str:
    """Return the number that a text spells, or the text itself. Leading zeros are decimal."""
    digits = text.strip().replace("_", "")
    if len(digits) > 200:
        return text
    if re.fullmatch(r"[-+]?\.?(inf|infinity|nan)", digits, re.IGNORECASE):
        return float(digits.replace(".", ""))
    if re.fullmatch(r"[-+]?0(x[0-9a-fA-F]+|o[0-7]+|b[01]+)", digits):
        return int(digits, 0)
    if not NUMBER.match(text.strip()):
        return text
    return int(digits) if digits.lstrip("+-").isdigit() else float(digits)


def expand_path(text: str) -> str:
    """Expand `~`, `~user`, `$VAR`, `${VAR}` and `$$` (a dollar sign) in a path.

    Raises:
        ConfigError: A variable is unset or empty, or the user does not exist.
    """

    def substitute(match: re.Match[str]) -> str:
        name = match[1].strip("{}")
        if name == "$":
            return "$"
        if not os.environ.get(name):
            raise ConfigError(
                f"the environment variable {show(name)} is not set or is empty. Set it, or write "
                "$$ for a dollar sign."
            )
        return os.environ[name]

    if "\0" in text:
        raise ConfigError("a path cannot contain a NUL character.")
    path = os.path.expanduser(re.sub(r"\$(\$|[A-Za-z_][A-Za-z0-9_]*|\{[^}]*\})", substitute, text))
    if path.startswith("~") and not os.path.exists(path):
        raise ConfigError(f"there is no home folder for {show(path.partition('/')[0])}.")
    return path


def coerce(hint: Any, value: Any, *, finite: bool = True) -> Any:
    """Prepare a config value, and the values nested in it, for validation against a type.

    Numeric fields accept text such as "1e4", and `Path` fields are expanded. Type mismatches are
    left to pydantic, except for those that it would accept.

    Raises:
        ConfigError: A number is given as a boolean or, if `finite` is set, is infinite or NaN.
    """
    options = _options(hint)
    if isinstance(value, Mapping | list | tuple):
        return _coerce_items(options, value, finite=finite)
    if isinstance(value, str) and Path in options and not os.path.exists(value):
        return expand_path(value)
    if int not in options and float not in options:
        return value
    if isinstance(value, bool) and bool not in options:
        raise ConfigError("must be a number, not a boolean (true/false, yes/no, on/off).")
    if isinstance(value, str) and str not in options:
        value = parse_number(value)
    if isinstance(value, float):
        if finite and not math.isfinite(value):
            raise ConfigError(f"must be a finite number (got {value}).")
        if float not in options and value.is_integer():
            return int(Decimal(str(value)))  # int(1e23) is not 10**23
    return value


def _coerce_items(options: list[Any], value: Any, *, finite: bool) -> Any:
    for option in options:
        origin, hints = typing.get_origin(option), typing.get_args(option)
        if not isinstance(origin, type) or not hints:
            continue
        if issubclass(origin, Mapping) != isinstance(value, Mapping):
            continue
        if isinstance(value, Mapping):
            return {key: coerce(hints[-1], item, finite=finite) for key, item in value.items()}
        if Ellipsis in hints or len(hints) != len(value):
            hints = hints[:1] * len(value)
        items = [coerce(h, item, finite=finite) for h, item in zip(hints, value, strict=True)]
        return tuple(items) if isinstance(value, tuple) else items
    return value


def _options(hint: Any) -> list[Any]:
    """Return the members of a union, without annotations."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin is typing.Annotated:
        return _options(arguments[0])
    if origin in (typing.Union, types.UnionType):
        return [option for argument in arguments for option in _options(argument)]
    return [hint]


def at_most(plugin: object, limit: int, *names: str) -> None:
    """Raise ConfigError if a named field, or any number in it, exceeds the limit."""
    for name in names:
        value = getattr(plugin, name)
        for number in value if isinstance(value, tuple | list) else [value]:
            if isinstance(number, int | float) and number > limit:
                raise ConfigError(f"{name} must be at most {limit:,} (got {show(number)}).")


# ---------------------------------------------------------------- loading and building


def suggest_name(name: str, known: typing.Iterable[str]) -> str:
    """Return a hint for a mistyped name: the closest known name, or a list of all of them."""
    known = sorted(known)
    close = difflib.get_close_matches(shorten(str(name)), known, n=1, cutoff=0.6)
    if close:
        return f" Did you mean '{close[0]}'?"
    return f" Known: {', '.join(known)}." if known else ""


def _suggest_key(name: str, known: typing.Iterable[str], where: str) -> str:
    """Return a hint for a key that a plug-in lacks, which may belong elsewhere in the config."""
    similar, habit = suggest_name(name, known), habit_hint(name)
    if not habit or f"{where}.{name}" in habit:  # it is in its usual place
        return similar
    return similar + habit if similar.endswith("?") else habit


Guard = Callable[[str, Callable[[], Any]], Any]
_guard: ContextVar[Guard | None] = ContextVar("guard", default=None)


@contextmanager
def guarded(guard: Guard) -> Iterator[None]:
    """Route every `load` in the block through `guard(path, import_it)`, which may refuse it."""
    token = _guard.set(guard)
    try:
        yield
    finally:
        _guard.reset(token)


def load(path: str, where: str) -> Any:
    """Import the object named "package.module:Name"; `where` is its config key, for errors.

    The current folder is searched after the installed packages. Code inside a run folder is never
    imported, because the folder may come from someone else.
    """
    guard = _guard.get()
    import_it = partial(_import, path, where)
    return guard(with_module_name(path), import_it) if guard else import_it()


def with_module_name(path: str) -> str:
    """Spell "models/mine.py:Name" as "models.mine:Name", if the current folder has that file."""
    file, _, attribute = path.partition(":")
    if not (file.endswith(".py") and os.path.isfile(file)):
        return path
    parts = Path(os.path.relpath(file)).with_suffix("").parts
    is_importable = not any("." in part for part in parts)
    return f"{'.'.join(parts)}:{attribute}" if is_importable else path


def _import(path: str, where: str) -> Any:
    search_working_folder()
    if saved_objects.is_saved(path):
        return saved_objects.load(path, where)
    file = path.partition(":")[0]
    module_name, _, attribute = with_module_name(path).partition(":")
    if module_name.endswith(".py") and ("/" in file or os.path.isfile(file)):
        raise ConfigError(
            f"{where}: {show(file)} is not a module in the current folder or below it. Start "
            "billow in its folder, or add that to PYTHONPATH and write 'module:Name'."
        )
    if not module_name or not attribute or len(path) > 255:
        hint = _suggest_builtin(shorten(path)) or form_hint(where)
        raise ConfigError(f"{where}: {show(path)} must have the form 'package.module:Name'.{hint}")
    if hint := path_hint(path):
        raise ConfigError(f"{where}: there is no '{path}'.{hint}")
    _check_location(module_name, where)
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as e:
        if not (e.name and module_name.startswith(e.name)):
            raise ConfigError(
                f"{where}: '{module_name}' needs the missing module '{e.name}'."
            ) from e
        _check_hidden(module_name, where)
        raise ConfigError(
            f"{where}: there is no module '{module_name}' (from '{path}'). "
            "Install the package, or start billow in the folder that holds it."
        ) from e
    except Exception as e:  # the plug-in's own code can raise anything
        raise ConfigError(f"{where}: importing '{module_name}' failed: {e!r}.") from e
    if file != module_name and not os.path.samefile(file, getattr(module, "__file__", None) or "/"):
        raise ConfigError(f"{where}: {file} is hidden by the module '{module_name}'. Rename it.")
    if not hasattr(module, attribute):
        _check_hidden(module_name, where)
        public = [n for n in dir(module) if not n.startswith("_")]
        raise ConfigError(
            f"{where}: module '{module_name}' has no "
            f"'{attribute}'.{suggest_name(attribute, public)}"
        )
    return getattr(module, attribute)


def _check_hidden(module_name: str, where: str) -> None:
    """Raise ConfigError if one of Billow's packages hides a module in the current folder."""
    top = module_name.partition(".")[0]
    if top not in (*SHIPPED, "billow") or Path.cwd() == Path(__file__).resolve().parents[2]:
        return
    for own in (Path.cwd() / f"{top}.py", Path.cwd() / top):
        if own.exists():
            raise ConfigError(
                f"{where}: {own} has the same name as Billow's package '{top}', which is imported "
                f"instead. Rename it, for example to my_{own.name}."
            )


def _check_location(module_name: str, where: str) -> None:
    """Raise ConfigError if a module is inside a run folder, without importing it."""
    top, *below = module_name.split(".")
    try:
        found = importlib.util.find_spec(top)
    except ValueError:  # the module was not loaded from a file
        found = None
    if found is None:
        return
    for place in found.submodule_search_locations or [found.origin or ""]:
        for folder in Path(place, *below).resolve().parents:
            if (folder / "config.yaml").exists() and any(folder.glob("checkpoints/step-*")):
                raise ConfigError(
                    f"{where}: '{module_name}' is inside the run folder {folder}. Code in run "
                    "folders is not imported, because they may come from someone else. If it is "
                    "yours, move it out."
                )


def _suggest_builtin(name: str) -> str:
    """Suggest the full path of a built-in plug-in that was named without its module."""
    for package in SHIPPED:
        found = importlib.util.find_spec(package)
        for folder in (found.submodule_search_locations or []) if found else []:
            for file in sorted(Path(folder).rglob("*.py")):
                if re.search(rf"^class {re.escape(name)}\b", file.read_text(), re.MULTILINE):
                    parts = file.relative_to(Path(folder).parent).with_suffix("").parts
                    return f" Did you mean '{'.'.join(parts)}:{name}'?"
    return ""


def build(spec: Mapping[str, Any], where: str, *, allow_class: bool = False) -> Any:
    """Build the plug-in `{use: package.module:Name, field: value, ...}`, or raise ConfigError.

    With `allow_class`, any class that is not a dataclass is returned as it is.
    """
    if "use" not in spec:
        raise ConfigError(
            f"{where}: the key 'use: package.module:Name' is missing.{form_hint(where)}"
        )
    path = spec["use"]
    if not isinstance(path, str):
        raise ConfigError(f"{where}.use: {show(path)} must have the form 'package.module:Name'.")
    factory = load(path, f"{where}.use")
    values = {key: value for key, value in spec.items() if key != "use"}
    if not dataclasses.is_dataclass(factory) or not isinstance(factory, type):
        if isinstance(factory, type) and (values or not allow_class) and _needs_instance(factory):
            raise ConfigError(
                f"{where}: the class '{path}' is not a dataclass, so Billow cannot create it from "
                "a config. Decorate it with @dataclasses.dataclass(frozen=True), and declare its "
                "arguments as fields."
            )
        if values:
            raise ConfigError(f"{where}: '{path}' takes no fields. Remove {show(list(values))}.")
        return factory
    return construct(factory, values, where)


def _needs_instance(cls: type) -> bool:
    """Return whether a class has public methods that take `self`."""
    names = (name for name in dir(cls) if name == "__call__" or not name.startswith("_"))
    methods = (inspect.getattr_static(cls, name, None) for name in names)
    return any(inspect.isfunction(m) and "self" in signature_of(m).parameters for m in methods)


@dataclasses.dataclass(frozen=True)
class Call:
    """An ordinary class or function with keyword arguments from a config, to be called later.

    A plug-in field of this type accepts "module:name" or `{use: module:name, argument: ...}`.
    Arguments may contain further `use` mappings, which are passed as described in `resolve`.
    """

    use: str
    target: Any = dataclasses.field(repr=False)
    arguments: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    where: str = dataclasses.field(default="", repr=False, compare=False)  # its config key

    @classmethod
    def of(cls, value: Any, where: str) -> Call:
        """Import the target and check the names of its arguments, without calling anything."""
        if isinstance(value, Call):
            return value
        if isinstance(value, type) or inspect.isroutine(value):
            return cls(path_of(value), value)
        if saved_objects.is_module(value):
            return cls(path_of(type(value)), value)
        given = dict(value) if isinstance(value, Mapping) else {"use": value}
        if not isinstance(use := given.pop("use", None), str):
            raise ConfigError(f"{where}: the key 'use: package.module:Name' is missing.")
        target = load(use, f"{where}.use")
        if not callable(target):
            raise ConfigError(f"{where}: '{use}' is not a class or function.")
        if given and saved_objects.is_module(target):
            raise ConfigError(
                f"{where}: '{use}' is a finished module, so it takes no arguments. Remove "
                f"{show(list(given))}, or name its class."
            )
        known = parameters_of(target)
        if known is not None and all(p.kind != p.VAR_KEYWORD for p in known.values()):
            for key in given:
                if key not in known:
                    hint = _suggest_key(key, known, where)
                    raise ConfigError(f"{where}.{key}: '{use}' has no such argument.{hint}")
        arguments = {}
        for key, item in given.items():
            parameter = (known or {}).get(key, _UNDECLARED)
            typed = _argument(parameter, item, f"{where}.{key}")
            arguments[key] = _deferred(typed, f"{where}.{key}")
        return cls(with_module_name(use), target, arguments, where)

    def __call__(self, *first: Any, **overrides: Any) -> Any:
        try:
            return self.target(*first, **self._keywords(overrides))
        except (TypeError, ValueError) as e:
            self.note_arguments(e)
            raise

    def note_arguments(self, error: Exception) -> None:
        """Add the config keys and values of the arguments to an error that they may have caused."""
        given = [
            f"{self.where}.{key} is {'the text ' * isinstance(value, str)}{show(value)}"
            for key, value in self.arguments.items()
            if not isinstance(value, Call)
        ]
        if given and self.where:
            add_context(error, f"Check the arguments of '{self.use}': {', '.join(given)}.")

    def resolve(self) -> Any:
        """Return an instance of a class, a copy of a module, or a function with its arguments."""
        if saved_objects.is_module(self.target):
            from workflow.data.module_copy import copy_network

            return copy_network(self.target)
        return self() if isinstance(self.target, type) else self._bound()

    def _bound(self) -> Any:
        return partial(self.target, **self._keywords({})) if self.arguments else self.target

    def _keywords(self, overrides: Mapping[str, Any]) -> dict[str, Any]:
        known, keywords = parameters_of(self.target) or {}, dict(overrides)
        defaults = {key: p.default for key, p in known.items() if p.default is not p.empty}
        for key, value in self.arguments.items():
            if key in overrides:
                continue
            if isinstance(value, Call) and isinstance(defaults.get(key), type):
                keywords[key] = value._bound()  # as in `activation=nn.ReLU`
            elif isinstance(value, list) and isinstance(defaults.get(key), tuple):
                keywords[key] = tuple(_resolved(value))
            else:
                keywords[key] = _resolved(value)
        return keywords


def package_names(trust: Any) -> tuple[str, ...]:
    """Return the packages in an argument `trust`."""
    if trust is True:
        raise ConfigError(
            'trust takes the names of packages, as in trust="mine" for mine.py, or '
            'trust="__main__" for the classes of a notebook.'
        )
    return (trust,) if isinstance(trust, str) else tuple(trust or ())


def signature_of(target: Any) -> inspect.Signature:
    """Return a signature, whose annotations may name types that only a type checker imports."""
    return inspect.signature(target, annotation_format=Format.FORWARDREF)


def parameters_of(target: Any) -> Mapping[str, inspect.Parameter] | None:
    """Return the parameters of a callable, or None if it has no signature."""
    try:
        return signature_of(target).parameters
    except TypeError, ValueError:
        return None


_UNDECLARED = inspect.Parameter("keyword", inspect.Parameter.KEYWORD_ONLY)


def _argument(parameter: inspect.Parameter, value: Any, where: str) -> Any:
    """Convert or refuse text, and a float for an integer, where a signature asks for other types.

    Annotations are compared by name, as they may be text that cannot be evaluated. Other values
    pass unchecked, because Python does not enforce annotations.
    """
    annotation = inspect.formatannotation(parameter.annotation)
    names = set(re.findall(r"\w+\b(?!\.)", annotation.lower()))
    default = parameter.default
    takes_text = isinstance(default, str) or bool(names & {"str", "literal"})
    is_optional = default is None or bool(names & {"optional", "none", "nonetype"})
    names -= {"optional", "union", "none", "nonetype", "tensor"}
    if names == {"int"} and isinstance(value, float) and value.is_integer():
        return int(value)
    if isinstance(value, list) and not takes_text:
        return [None if type(item) is str and item == "None" else item for item in value]
    if not isinstance(value, str) or value in ("same", "valid"):  # paddings, often typed as int
        return value
    is_untyped = parameter.annotation is parameter.empty or "any" in names
    if not isinstance(value, StoredText):
        is_scalar = not is_untyped and names <= {"int", "float", "bool"}  # which refuses None
        if value == "None" and (is_optional or not (is_scalar or takes_text)):
            return None
        if is_untyped:
            return _like_default(default, value, where)
    lists = names & {"tuple", "list", "sequence"}
    scalars = names - lists
    if not scalars or not scalars <= {"int", "float", "bool"}:
        return value
    if lists and "," not in value:  # such as a kernel size
        return parse_number(value)
    kind = float if "float" in scalars else int if "int" in scalars else bool
    return _field(list if lists else kind, value, where, parameter.default)


def _like_default(default: object, text: str, where: str) -> Any:
    """Convert text for a parameter whose default is all that tells its type."""
    word = text.lower()
    if isinstance(default, str):
        if text == "None" and default != text:
            log.warning("%s is passed as the text 'None'. For no value, write null.", where)
        return text
    if type(default) in (int, float):
        return parse_number(text)
    if isinstance(default, tuple | list) and text.startswith("("):
        return _field(list, text, where, default)
    if word in ("true", "false") or (isinstance(default, bool) and word in BOOLEANS):
        return BOOLEANS[word]
    if isinstance(default, bool) or (default is None and word in ("none", "no", "off")):
        log.warning(
            "%s is passed as the text %s, which counts as true. Its default is %s; in a config, "
            "write true, false or null.",
            *(where, show(text), default),
        )
    return text


def _deferred(value: Any, where: str) -> Any:
    if isinstance(value, Mapping):
        if "use" in value:
            return Call.of(value, where)
        return {key: _deferred(item, f"{where}.{key}") for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_deferred(item, f"{where}.{i}") for i, item in enumerate(value)]
    return value


def _resolved(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _resolved(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_resolved(item) for item in value]
    return value.resolve() if isinstance(value, Call) else value


def path_of(factory: Any) -> str:
    """Return the "package.module:Name" of a class or function."""
    return saved_objects.name_of(factory) or f"{factory.__module__}:{factory.__qualname__}"


def spec(plugin: Any) -> dict[str, Any]:
    """Return JSON-compatible values from which `build` creates an equal plug-in."""
    if isinstance(plugin, Call):
        return {"use": plugin.use, **_plain(plugin.arguments, plugin.use)}
    factory = type(plugin)
    values = {f.name: getattr(plugin, f.name) for f in dataclasses.fields(plugin) if f.init}
    return {
        "use": path_of(factory),
        **{key: _plain(value, f"{factory.__name__}.{key}") for key, value in values.items()},
    }


def _plain(value: Any, where: str) -> Any:
    if isinstance(value, enum.Enum):
        return value.value
    if dataclasses.is_dataclass(value):
        return spec(value)
    if isinstance(value, Mapping):
        return {str(key): _plain(item, f"{where}.{key}") for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(item, f"{where}.{i}") for i, item in enumerate(value)]
    if value is None or isinstance(value, str | int | float):
        return value
    raise ConfigError(
        f"{where}: a value of type {type(value).__name__} cannot be stored. Use text, numbers, "
        "lists, mappings, enumerations or dataclasses of these."
    )


def construct(factory: type[Any], values: Mapping[str, Any], where: str) -> Any:
    """Create a dataclass from plain values, validating each against the type of its field."""
    hints = typing.get_type_hints(factory, format=Format.FORWARDREF)
    known = {f.name: f for f in dataclasses.fields(factory) if f.init}
    for key in values:
        if key not in known:
            hint = field_hint(factory, key) or _suggest_key(key, known, where)
            raise ConfigError(f"{where}.{key}: {factory.__name__} has no such field.{hint}")
    missing = [
        name
        for name, f in known.items()
        if name not in values
        and f.default is dataclasses.MISSING
        and f.default_factory is dataclasses.MISSING
    ]
    if missing:
        raise ConfigError(f"{where}: {factory.__name__} needs {', '.join(missing)}.")
    checked = {k: _field(hints[k], v, f"{where}.{k}", known[k].default) for k, v in values.items()}
    try:
        return factory(**checked)
    except ConfigError as e:
        raise ConfigError(f"{where}: {e}") from e
    except (ValueError, ArithmeticError, MemoryError) as e:
        raise ConfigError(
            f"{where}: {factory.__name__} cannot be built with these values: {shorten(repr(e))}."
        ) from e


def _field(hint: Any, value: Any, where: str, default: Any) -> Any:
    if _is_unresolved(hint):
        hint = Any
    if Call in (options := _options(hint)):
        return None if value is None and type(None) in options else Call.of(value, where)
    if isinstance(value, Mapping) and "use" in value:
        return build(value, where, allow_class=True)
    if isinstance(value, Mapping) and (nested := _dataclass_in(hint)) is not None:
        return construct(nested, value, where)
    finite = not isinstance(default, float) or math.isfinite(default)
    try:
        return TypeAdapter(hint).validate_python(coerce(hint, value, finite=finite))
    except ConfigError as e:
        raise ConfigError(f"{where}: {e}") from e
    except ValidationError as e:
        first = e.errors()[0]
        keys = [str(part) for part in first["loc"] if "[" not in str(part)]  # skip union labels
        raise ConfigError(f"{'.'.join([where, *keys])}: {explain(first)}{form_hint(where)}") from e
    except (TypeError, PydanticUserError) as e:  # pydantic has no schema, as for a protocol
        raise ConfigError(
            f"{where}: must be a plug-in with a 'use' key (got {show(value)})."
        ) from e


def _is_unresolved(hint: Any) -> bool:
    """Return whether a type hint has a name that only a type checker imports."""
    parts = hint if isinstance(hint, list) else typing.get_args(hint)
    return isinstance(hint, ForwardRef) or any(map(_is_unresolved, parts))


def _dataclass_in(hint: Any) -> type[Any] | None:
    """Return the first dataclass in a type or union. The others are chosen with `use`."""
    options = typing.get_args(hint) if isinstance(hint, types.UnionType) else (hint,)
    found = [o for o in options if isinstance(o, type) and dataclasses.is_dataclass(o)]
    return found[0] if found else None


def build_named(spec: str | Mapping[str, Any], module: str, protocol: type[Any], where: str) -> Any:
    """Build a plug-in, looking up a bare name in `module`."""
    if isinstance(spec, str):
        spec = {"use": spec if ":" in spec else f"{module}:{spec}"}
    plugin = build(spec, where)
    check_protocol(plugin, protocol, where)
    return plugin


def check_protocol(plugin: object, protocol: type[Any], where: str) -> None:
    """Raise ConfigError if a plug-in lacks a method of the protocol."""
    required = [n for n in vars(protocol) if not n.startswith("_") and callable(vars(protocol)[n])]
    lacking = [name for name in required if not callable(getattr(plugin, name, None))]
    if lacking:
        raise ConfigError(
            f"{where}: {type(plugin).__name__} does not implement {protocol.__name__}: it has no "
            f"{', '.join(lacking)}. See workflow/data/protocols.py."
        )

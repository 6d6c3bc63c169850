"""Find what an unknown config key was meant to be."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, get_args

from workflow.config.section import ConfigSection
from workflow.config.yaml import join
from workflow.data.habits import habit_hint
from workflow.data.plugins import suggest_name
from workflow.migrations import names


def key_hint(
    root: type[ConfigSection], location: Sequence[Any], *, value: object = None, guess: bool = True
) -> str:
    """Return a hint for an unknown key, after a space.

    Args:
        root: The class of the whole config.
        location: The parts of the dotted key.
        value: Its value. The keys of an unknown section, such as `trainer`, get hints too.
        guess: Fall back on the similar keys of its own section.
    """
    section = ".".join(part for part in location[:-1] if isinstance(part, str))
    if hint := names.key_hint(section, location[-1]) or _elsewhere(root, location[-1]):
        return hint
    similar = suggest_name(location[-1], _known(root, location[:-1])) if guess else ""
    inner = map(habit_hint, value) if isinstance(value, Mapping) else ()
    is_typo = similar.endswith("?")
    return similar if is_typo else "".join(dict.fromkeys(inner)) or similar


def _elsewhere(root: type[ConfigSection], name: object) -> str:
    keys = [f"'{key}'" for key in _all_keys(root, "") if key.rpartition(".")[2] == name]
    return habit_hint(name) or (f" Did you mean {' or '.join(keys)}?" if keys else "")


def _all_keys(section: type[ConfigSection], path: str) -> Iterator[str]:
    """Yield the dotted keys, except for those in lists and in mappings by name."""
    for name, field in section.model_fields.items():
        yield join(path, name)
        inner = section_in(field.annotation)
        if inner is not None and not isinstance(field.default, list | dict):
            yield from _all_keys(inner, join(path, name))


def section_in(annotation: Any) -> type[ConfigSection] | None:
    """Return the section class in a field's type, such as Fault in list[Fault]."""
    candidates = [annotation, *get_args(annotation)]
    return next(
        (c for c in candidates if isinstance(c, type) and issubclass(c, ConfigSection)), None
    )


def _known(root: type[ConfigSection], location: Sequence[Any]) -> list[str]:
    """Return the keys of the section at an error location."""
    model = root
    for part in location:
        if part in model.model_fields:  # otherwise a list index or a name that the user chose
            model = section_in(model.model_fields[part].annotation) or ConfigSection
    return [*model.model_fields]

"""Read the configs of runs as dotted keys, and find the keys in which they differ."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from workflow.config import filled_in
from workflow.config.schema import LearnersConfig
from workflow.config.yaml import join, load_yaml, read_text
from workflow.data.saved_objects import USE
from workflow.errors import ConfigError
from workflow.migrations.configs import current_config
from workflow.monitor.run_stats import numbers
from workflow.system.credentials import hide_credentials

SECTION = re.compile(r"^(?=[a-z_]+:)", re.MULTILINE)


def read_keys(file: Path) -> dict[str, str]:
    """Return the values of a run's config as text, by dotted key in the current spelling.

    Raises:
        ConfigError: The file is missing or damaged.
    """
    if file.is_symlink() or not file.is_file():  # a link could expose any file to viewers
        raise ConfigError(f"{file.name} is missing or is a link.")
    text = read_text(file)
    try:  # parsing YAML is slow, and related runs have most sections in common
        keys = dict(pair for part in SECTION.split(text) if part for pair in _parse(part))
    except ConfigError:  # a section may refer to another
        keys = dict(_parse(text))
    if not keys:
        raise ConfigError(f"{file.name} is empty.")
    if "learners.use" in keys:
        for key in sorted(LearnersConfig.ADAPTIVE):
            keys.setdefault(f"learners.{key}", str(LearnersConfig.model_fields[key].default))
    return keys


def differing_keys(configs: Sequence[Mapping[str, str]]) -> list[str]:
    """Return the keys that do not have the same value in all configs. Absent counts as null."""
    keys = dict.fromkeys(key for config in configs for key in config)
    return [key for key in keys if len({config.get(key, "null") for config in configs}) > 1]


def read_sizes(folder: Path) -> dict[str, float]:
    """Return the number of parameters of each module that a run was given as an object."""
    with suppress(ConfigError, ValueError, AttributeError, RecursionError):
        if (folder / "manifest.json").is_file():
            return numbers(json.loads(read_text(folder / "manifest.json")).get("modules"))
    return {}


def object_labels(sizes: Mapping[str, float | None]) -> dict[str, str]:
    """Return how to show each config value. A saved object keeps a digest only if it needs one."""
    labels = {}
    for value, size in sizes.items():
        if saved := USE.fullmatch(value):
            labels[saved] = saved[2] + ("" if size is None else f" ({size:,.0f} parameters)")
    counts = Counter(labels.values())
    named = {s[0]: text + f" #{s[1][:4]}" * (counts[text] > 1) for s, text in labels.items()}
    return {value: named.get(value, value) for value in sizes}


@lru_cache(maxsize=256)
def _parse(text: str) -> tuple[tuple[str, str], ...]:
    values, _ = load_yaml(text, "config.yaml")
    if not isinstance(values, dict):
        raise ConfigError("config.yaml has no keys.")
    values.pop(filled_in.KEY, None)
    return tuple(_flatten(hide_credentials(current_config(values)), ""))


def _flatten(value: object, path: str) -> Iterator[tuple[str, str]]:
    if isinstance(value, list) and any(isinstance(item, dict) for item in value):
        value = dict(enumerate(value))
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _flatten(item, join(path, key))
    elif value != []:
        yield path, value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)

"""Let programs read a run folder's config under either spelling of its keys."""

from __future__ import annotations

from typing import Any

import yaml

from workflow.aliases.tables.config import CONFIG_KEYS


class SavedSection(dict[str, Any]):
    """The values of a config section under their current keys. Old keys can be looked up too."""

    renamed: dict[str, str]

    def __missing__(self, key: str) -> Any:
        if key not in self.renamed:
            raise KeyError(key)
        return self[self.renamed[key]]

    def __contains__(self, key: Any) -> bool:
        return super().__contains__(self.renamed.get(key, key))

    def get(self, key: str, default: Any = None, /) -> Any:
        return super().get(self.renamed.get(key, key), default)


def read_saved(value: Any, section: str = "") -> Any:
    """Return the parsed values of a config.yaml, which any release may have written."""
    if isinstance(value, list):
        return [read_saved(item, section) for item in value]
    if not isinstance(value, dict) or section not in CONFIG_KEYS:
        return value
    saved = SavedSection()
    saved.renamed = CONFIG_KEYS[section]
    for key, item in value.items():
        current = saved.renamed.get(key) or key
        saved[current] = read_saved(item, f"{section}.{current}".lstrip("."))
    return saved


# So that the values can be written again like any dict.
for dumper in (yaml.Dumper, yaml.SafeDumper):
    dumper.add_representer(SavedSection, yaml.SafeDumper.represent_dict)

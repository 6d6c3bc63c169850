"""Find the plug-in modules that a config names, and the files that a Ray job uploads."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from workflow.config.loader import Config
from workflow.data.saved_objects import is_saved
from workflow.state.libraries import import_root
from workflow.state.plugin_code import OWN, references, user_modules


def plugin_modules(config: Config) -> list[str]:
    """Return the modules of all "package.module:Name" references in a config."""
    uses = references(config.model_dump(mode="json"))
    return sorted({use.partition(":")[0] for use in uses if not is_saved(use)})


def code_to_upload(config: Config) -> list[Path]:
    """Return the user's code, with whole packages for the sake of their data files."""
    found = _in_current_folder()
    for module, file in user_modules(config.model_dump(mode="json")):
        root = import_root(module, file)
        found.add(Path(os.path.abspath(root / file.relative_to(root).parts[0])))
    return sorted(found)


def _in_current_folder() -> set[Path]:
    """Return its modules and its loaded packages, which code may import by a computed name."""
    found = {file for file in Path.cwd().glob("*.py") if file.stem not in OWN}
    for name in sys.modules.keys() - OWN:
        spec = getattr(sys.modules[name], "__dict__", {}).get("__spec__")
        folders = getattr(spec, "submodule_search_locations", None) or ()
        if "." not in name and str(Path.cwd() / name) in folders:
            found.add(Path.cwd() / name)
    return found

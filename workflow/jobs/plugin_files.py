"""Find the plug-in modules that a config names, and the user's own code among them."""

from __future__ import annotations

import importlib.machinery
import os
import site
import sys
from pathlib import Path

from workflow.config.loader import Config
from workflow.state.plugin_code import OWN, references
from workflow.utils.saved_objects import is_saved


def plugin_modules(config: Config) -> list[str]:
    """Return the modules of all "package.module:Name" references in a config."""
    uses = references(config.model_dump(mode="json"))
    return sorted({use.partition(":")[0] for use in uses if not is_saved(use)})


def user_code(config: Config) -> list[Path]:
    """Return the modules and packages that a cluster with the same installation would lack.

    These are the current folder's modules, its packages that have been imported, and plug-ins that
    are not installed.
    """
    installed = (sys.prefix, sys.base_prefix, site.getusersitepackages())
    named = {module.partition(".")[0] for module in plugin_modules(config)}
    found = {file for file in Path.cwd().glob("*.py") if file.stem not in OWN}
    for name in (named | {module.partition(".")[0] for module in sys.modules}) - OWN:
        spec = getattr(sys.modules.get(name), "__spec__", None)
        spec = spec or importlib.machinery.PathFinder.find_spec(name, [*sys.path, os.getcwd()])
        if spec is None:
            continue
        places = spec.submodule_search_locations or [spec.origin] * spec.has_location
        for path in (Path(str(place)) for place in places):
            own = name in named and not any(map(path.is_relative_to, installed))
            if own or path.parent == Path.cwd():
                found.add(path)
    return sorted(found)

"""The versions of Ray whose start Billow may change."""

from __future__ import annotations

import importlib.metadata
import sys

# Add a version once all tests have passed with it, and install it through constraints.txt.
TESTED = ("2.61.0",)


def is_tested() -> bool:
    """Return whether the installed Ray is one of `TESTED`, without importing it."""
    if version := getattr(sys.modules.get("ray"), "__version__", None):
        return version in TESTED
    try:
        return importlib.metadata.version("ray") in TESTED
    except importlib.metadata.PackageNotFoundError:
        return False

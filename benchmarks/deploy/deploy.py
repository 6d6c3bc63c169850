"""Exports, compression, inference in the stream and pipeline stages.

Each other module of this package that defines `measure(quick)` prints its own table and returns
its rows.
"""

from __future__ import annotations

import importlib
import pkgutil
from pathlib import Path
from typing import Any


def run(quick: bool = False) -> list[dict[str, Any]]:
    names = sorted(found.name for found in pkgutil.iter_modules([str(Path(__file__).parent)]))
    parts = [importlib.import_module(f"{__package__}.{name}") for name in names]
    return [row for part in parts if hasattr(part, "measure") for row in part.measure(quick)]

"""Producers of frames: plasma simulations, a load generator and playback of recordings.

numba invalidates a cached kernel when its own file changes, but not when the file of a function
that it calls changes. The cache folder is therefore named after a hash of all kernel sources.
"""

from __future__ import annotations

import hashlib
import os
import re
from pathlib import Path

from workflow import aliases

FOLDER = "__pycache__/kernels-"
COMPILED = re.compile(
    rb"^(from|import) (numba|llvmlite|producers\.solver\.unrolled)", re.MULTILINE
).search


def kernels_folder(package: Path) -> Path:
    """Return the numba cache folder for the current kernel sources."""
    sources = [(file.name, file.read_bytes()) for file in sorted(package.rglob("*.py"))]
    compiled = [text for name, text in sources if name == "layout.py" or COMPILED(text)]
    return package / f"{FOLDER}{hashlib.sha256(b''.join(compiled)).hexdigest()[:16]}"


_given = os.environ.get("NUMBA_CACHE_DIR", "")
if not _given or FOLDER in _given:  # keep a folder that the user chose
    os.environ["NUMBA_CACHE_DIR"] = str(kernels_folder(Path(__file__).parent))

aliases.install(__name__)

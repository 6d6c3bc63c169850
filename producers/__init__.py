"""Where frames come from.

numba keeps what it has compiled, and compiles a kernel anew when its own file has changed, but not
when a file has from which it calls something. So ours are kept in a folder named after all of them.
"""

from __future__ import annotations

import hashlib
import os
import re
from pathlib import Path

from workflow import _compat

FOLDER = "__pycache__/kernels-"
COMPILED = re.compile(
    rb"^(from|import) (numba|llvmlite|producers\.solver\.unrolled)", re.MULTILINE
).search


def kernels_folder(package: Path) -> Path:
    """Where the compiled kernels of these sources belong."""
    sources = [(file.name, file.read_bytes()) for file in sorted(package.rglob("*.py"))]
    compiled = [text for name, text in sources if name == "layout.py" or COMPILED(text)]
    return package / f"{FOLDER}{hashlib.sha256(b''.join(compiled)).hexdigest()[:16]}"


_given = os.environ.get("NUMBA_CACHE_DIR", "")
if not _given or FOLDER in _given:  # else a user's own
    os.environ["NUMBA_CACHE_DIR"] = str(kernels_folder(Path(__file__).parent))

_compat.install(__name__)

"""Cache compiled kernels in a folder that is named after a hash of all their sources.

numba invalidates a cached kernel when its own file changes, but not when the file of a function
that it calls changes.
"""

from __future__ import annotations

import functools
import hashlib
import os
import re
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from filelock import FileLock, Timeout

COMPILED = re.compile(
    rb"^(from|import) (numba|llvmlite|producers\.solver\.unrolled|.* import cached_kernel)",
    re.MULTILINE,
).search


def kernels_folder(package: Path) -> Path:
    """Return the folder for the current sources. It lies in $NUMBA_CACHE_DIR, if that is set."""
    sources = [(file.name, file.read_bytes()) for file in sorted(package.rglob("*.py"))]
    compiled = [text for name, text in sources if name == "layout.py" or COMPILED(text)]
    root = Path(os.environ.get("NUMBA_CACHE_DIR") or package / "__pycache__")
    return root / f"kernels-{hashlib.sha256(b''.join(compiled)).hexdigest()[:16]}"


@functools.cache
def own_folder() -> Path:
    return kernels_folder(Path(__file__).parent)


def cached_kernel(**options: Any) -> Callable[[Callable[..., Any]], Any]:
    """Like `cached_njit`. The process's other functions keep their own cache."""
    import numba

    from workflow.data.arrays.compiled import cached_njit

    def decorate(function: Callable[..., Any]) -> Any:
        settings: Any = numba.config
        folder, settings.CACHE_DIR = settings.CACHE_DIR, str(own_folder())
        try:
            return cached_njit(**options)(function)
        finally:
            settings.CACHE_DIR = folder

    return decorate


def compile_once(parts: Sequence[Callable[[], None]]) -> None:
    """Call functions that compile kernels, and share that work with other processes.

    Each process first takes the parts that no other is compiling. It then waits for the rest, and
    finds their kernels in the cache.
    """
    taken_by_others = [part for part in parts if not _call_locked(part, wait=False)]
    for part in taken_by_others:
        _call_locked(part, wait=True)


def _call_locked(part: Callable[[], None], *, wait: bool) -> bool:
    file = own_folder() / f"{part.__name__}.lock"
    with ExitStack() as stack:
        try:
            stack.enter_context(FileLock(file, blocking=wait, fallback_to_soft=False))
        except Timeout:
            return False
        except OSError:
            pass  # without a cache or locks, each process compiles for itself
        part()
    return True

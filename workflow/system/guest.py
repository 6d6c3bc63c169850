"""Leave a process as it was when its program has called one of Billow's functions.

Only what Billow and its libraries are known to change is restored. The program's plug-ins and its
other threads may have changed anything else on purpose.
"""

from __future__ import annotations

import faulthandler
import os
import random
import resource
import sys
import threading
import weakref
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from workflow.system import gpus

RAY_VARIABLES = ("RAY_", gpus.CUDA, gpus.HIP, gpus.ORDINAL)
VARIABLES = (
    *RAY_VARIABLES,
    *("BILLOW_", "CUBLAS_", "ROCBLAS_", "NCCL_", "TORCH_NCCL_", "TORCHINDUCTOR_", "KMP_"),
    *("OPENPMD_", "ORT_"),
)
RAY_LIBRARIES = os.path.join("ray", "thirdparty_files")  # which Ray needs only for its import

_lock = threading.Lock()
_calls = 0  # in progress, in any thread
_restore = ExitStack()
_own_threads: weakref.WeakSet[threading.Thread] = weakref.WeakSet()  # left by earlier calls
_working_folders: set[str] = set()  # that `search_working_folder` has added


@contextmanager
def as_guest() -> Iterator[None]:
    """Restore the process after the body, or after the last of several that overlap."""
    global _calls
    with _lock:
        if not _calls:
            _restore.enter_context(variables_restored(VARIABLES))
            _restore.enter_context(_settings_restored())
            _restore.enter_context(_random_restored())
        _calls += 1
    try:
        yield
    finally:
        with _lock:
            _calls -= 1
            if not _calls:
                _restore.close()


def search_working_folder() -> None:
    """Let imports find modules in the current folder, after the installed packages."""
    if (here := os.getcwd()) not in sys.path:
        sys.path.append(here)
        _working_folders.add(here)


@contextmanager
def variables_restored(prefixes: tuple[str, ...]) -> Iterator[None]:
    """Restore the environment variables whose names begin with one of the prefixes."""
    before = {name: text for name, text in os.environ.items() if name.startswith(prefixes)}
    try:
        yield
    finally:
        for name in os.environ.keys() - before.keys():
            if name.startswith(prefixes):
                del os.environ[name]
        os.environ.update(before)


@contextmanager
def _random_restored() -> Iterator[None]:
    """Undo the draws of libraries from `random`, unless a thread of the program may draw too."""
    state = random.getstate()
    threads = set(threading.enumerate())
    try:
        yield
    finally:
        if len(threads.difference(_own_threads)) == 1:
            random.setstate(state)
            _own_threads.update(set(threading.enumerate()) - threads)


@contextmanager
def _settings_restored() -> Iterator[None]:
    search_path = Counter(sys.path)
    hook, handles_faults = sys.excepthook, faulthandler.is_enabled()
    kinds = (resource.RLIMIT_NOFILE, resource.RLIMIT_AS)
    limits = {kind: resource.getrlimit(kind) for kind in kinds}
    try:
        yield
    finally:
        for folder in (Counter(sys.path) - search_path).elements():
            if folder.endswith(RAY_LIBRARIES) or folder in _working_folders:
                sys.path.remove(folder)
        if getattr(sys.excepthook, "__module__", "").startswith("ray."):
            sys.excepthook = hook
        if not handles_faults:
            faulthandler.disable()  # Ray enables it
        for kind, limit in limits.items():
            with suppress(ValueError, OSError):  # the program has lowered its hard limit
                resource.setrlimit(kind, limit)

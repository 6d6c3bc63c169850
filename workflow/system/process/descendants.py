"""End every process that this one started, including those that detached themselves."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress

import psutil

SET_CHILD_SUBREAPER = 36  # prctl option: orphaned descendants become children of this process
ROUNDS = 5  # a process may fork while its parent is being killed


@contextmanager
def owning_descendants(spared: Callable[[], Collection[int]] = tuple) -> Iterator[None]:
    """Kill the processes that were started during the body when it ends.

    `spared` returns the IDs of children that go on, with their descendants.
    """
    ctypes.CDLL(None).prctl(SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    this = psutil.Process()
    earlier = set(this.children(recursive=True))
    try:
        yield
    finally:
        for _ in range(ROUNDS):
            left = set(this.children(recursive=True)) - earlier
            left = {process for process in left if not _descends_from(process, spared())}
            for process in left:
                with suppress(psutil.Error):
                    process.kill()
            psutil.wait_procs(left, timeout=2)


def _descends_from(process: psutil.Process, pids: Collection[int]) -> bool:
    try:
        return bool(pids) and any(one.pid in pids for one in (process, *process.parents()))
    except psutil.Error:
        return False

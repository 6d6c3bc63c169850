"""Allow one driver per run folder, on any host.

The driver holds a `flock`, which ends with its process. Cluster file systems may refuse locks or
keep them local to a node, so it also renews a lease file. A successor that gets the lock still
waits to see that the lease is not renewed, and a driver whose lease was taken over exits.
"""

from __future__ import annotations

import json
import logging
import os
import secrets
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from filelock import FileLock, Timeout

from workflow.errors import ConfigError
from workflow.system.processes import is_alive, machine_id, process_identity

log = logging.getLogger(__name__)

LOCK, LEASE = "journal/driver.lock", "journal/driver.lease"
RENEW_S = 1.0
EXPIRY_S = 5.0  # a remote driver that has not renewed its lease for this long is dead
RELEASE_S = 2.0  # time for the kernel to release the lock of a process that was just killed


@contextmanager
def run_lock(folder: Path, *, keep_lease: bool = False) -> Iterator[bool]:
    """Own a run folder while the body runs. Yields whether its last driver was found dead.

    With `keep_lease`, a dead driver's lease stays, so that the next driver also finds it dead.

    Raises:
        ConfigError: Another driver owns the folder, or it cannot be written.
    """
    try:
        (folder / LOCK).parent.mkdir(parents=True, exist_ok=True)
        (folder / LOCK).open("a").close()
    except OSError as e:
        raise ConfigError(f"Cannot write to the run folder {folder}: {e}.") from e
    with ExitStack() as stack:
        locked = _lock(stack, folder)
        previous = _read_lease(folder)
        if previous and _is_held(folder, previous):
            raise _in_use(folder)
        if previous and keep_lease:
            yield True
            return
        lease = _Lease(folder)
        if not locked:
            time.sleep(RENEW_S)  # of simultaneous starters, the last to write wins
            if lease.taken_over():
                raise _in_use(folder)
        lease.thread.start()
        stack.callback(lease.release)
        yield bool(previous)


def _lock(stack: ExitStack, folder: Path) -> bool:
    """Hold the lock until the stack closes; return False if the file system has none."""
    try:
        stack.enter_context(
            FileLock(folder / LOCK, RELEASE_S, thread_local=False, fallback_to_soft=False)
        )
    except Timeout:
        raise _in_use(folder) from None
    except OSError as e:
        log.warning(
            "%s: the file system refuses flock (%s). Only a lease file keeps a second run out.",
            folder,
            e.strerror,
        )
        return False
    return True


def _read_lease(folder: Path) -> dict[str, Any]:
    try:
        return dict(json.loads((folder / LEASE).read_text()))
    except OSError, ValueError, TypeError:
        return {}


def _is_held(folder: Path, lease: dict[str, Any]) -> bool:
    if lease.get("machine") == machine_id():
        return is_alive(lease.get("pid", -1), lease.get("born"))
    until = time.monotonic() + EXPIRY_S
    while time.monotonic() < until:
        if _read_lease(folder) not in (lease, {}):
            return True
        time.sleep(0.1)
    return False


def _in_use(folder: Path) -> ConfigError:
    lease = _read_lease(folder)
    owner = f" (process {lease.get('pid')} on {lease.get('host')})" if lease else ""
    return ConfigError(
        f"{folder}: the run is still running{owner}. Stop it first, or pass a new folder with "
        "--out."
    )


class _Lease:
    def __init__(self, folder: Path) -> None:
        self._folder, self._id = folder, secrets.token_hex(8)
        self._released = threading.Event()
        self.thread = threading.Thread(target=self._renew, name="lease", daemon=True)
        self._write()

    def taken_over(self) -> bool:
        return bool(_read_lease(self._folder).get("id", self._id) != self._id)

    def release(self) -> None:
        self._released.set()
        self.thread.join()
        if not self.taken_over():
            with suppress(OSError):
                (self._folder / LEASE).unlink()

    def _write(self) -> None:
        # Written in place: NFS revalidates a file's content on open, but caches its name.
        text = json.dumps({**process_identity(), "id": self._id, "t": time.time()})
        with suppress(OSError):  # the journal reports a full disk
            descriptor = os.open(self._folder / LEASE, os.O_WRONLY | os.O_CREAT, 0o666)
            with open(descriptor, "w") as file:
                file.write(text.ljust(512))

    def _renew(self) -> None:
        while not self._released.wait(RENEW_S):
            if self.taken_over():
                log.error("Another driver has taken over %s. Exiting.", self._folder)
                os._exit(3)  # an orderly stop would write into its checkpoints
            self._write()

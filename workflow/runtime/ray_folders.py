"""Choose the folders of a Ray node, and keep it working when its spill disk is full.

Ray spills through a symbolic link. With a full disk it could store nothing more, not even the
weights for a last checkpoint, so the link is then pointed at shared memory while the run ends.
"""

from __future__ import annotations

import logging
import os
import secrets
import shutil
import socket
import stat
import tempfile
from contextlib import suppress
from pathlib import Path

import psutil

from workflow.errors import MachineLimit

log = logging.getLogger(__name__)

MAX_TEMP_PATH = 29  # Ray's socket paths below this folder must fit into 107 bytes
SHORT, MEMORY = Path("/tmp"), Path("/dev/shm")
INNER = "r"  # Ray opens its folder to all users, so it gets this one inside a private one
PROBE_BYTES = 2**16
FULL_SHARE = 0.95  # of a disk, above which Ray refuses objects that do not fit into its store
EARLY_SHARE = 0.01  # by which the run ends earlier, so that no frame is refused
CURRENT, SPARE, DISK = "current", "spare", "disk"  # two links, and the folder that they choose
SPILL_ADVICE = (
    "Free some space, set RAY_TMPDIR to a larger local disk, or keep fewer samples "
    "(replay.reservoir)."
)


def temp_base() -> Path:
    """Return the user's temporary folder, or /tmp if its path is too long for Ray's sockets.

    Raises:
        MachineLimit: The folder cannot be written.
    """
    chosen = _chosen("RAY_TMPDIR", "TMPDIR")
    return _writable(chosen if len(os.fsencode(chosen)) <= MAX_TEMP_PATH else SHORT)


def new_node_folder() -> Path:
    """Return a folder for a node's sockets and logs, inside a new private one."""
    return Path(tempfile.mkdtemp(prefix="ray", dir=temp_base())) / INNER


def local_folder() -> Path:
    """Like `new_node_folder`, but the same for all of a user's local runs, whose logs it keeps."""
    private = temp_base() / f"ray{os.getuid():08x}"
    with suppress(FileExistsError):
        private.mkdir(mode=0o700)
    about = private.lstat()
    is_own = stat.S_ISDIR(about.st_mode) and about.st_uid == os.getuid()
    return private / INNER if is_own and not about.st_mode & 0o077 else new_node_folder()


def make_spill_link() -> Path:
    """Create a private folder where the user wants spilling, and return a link for Ray to use.

    Raises:
        MachineLimit: The folder cannot be written.
    """
    base = _writable(_chosen("RAY_object_spilling_directory", "RAY_TMPDIR", "TMPDIR"))
    folder = Path(tempfile.mkdtemp(prefix="billow-spill-", dir=base))
    (folder / DISK).mkdir()
    (folder / CURRENT).symlink_to(DISK)
    # A full disk has no room for a new link.
    (folder / SPARE).symlink_to(MEMORY / f"billow-spill-{secrets.token_hex(8)}")
    return folder / CURRENT


def remove_spill_link(link: Path) -> None:
    """Remove a result of `make_spill_link` and everything that was spilled through it."""
    if link.is_symlink():
        shutil.rmtree(link.resolve(), ignore_errors=True)
    shutil.rmtree(link.parent, ignore_errors=True)


def spill_problem(place: Path) -> str:
    """If Ray spills to a folder that has no room, divert it if possible and describe that."""
    if not has_spilled(place):
        return ""
    own = place.name == CURRENT and place.is_symlink()
    disk = place.parent if own else place
    why = _why_full(disk)
    if not why:
        return ""
    if own:
        with suppress(OSError):  # another process has diverted it, or memory is full too
            _divert(place)
    return (
        f"Ray's object store on {socket.gethostname()} is full, and it cannot spill to "
        f"{disk.parent}: {why}. {SPILL_ADVICE}"
    )


def warn_of_memory(place: Path) -> None:
    """Warn if spilling to a folder frees no memory."""
    mounts = {Path(m.mountpoint): m.fstype for m in psutil.disk_partitions(all=True)}
    place = place.resolve()
    mount = next((folder for folder in (place, *place.parents) if folder in mounts), None)
    if mount is not None and mounts[mount] == "tmpfs":
        log.warning(
            "Ray spills to %s on %s, which is held in memory. Set RAY_TMPDIR to a local disk.",
            *(mount, socket.gethostname()),
        )


def _chosen(*variables: str) -> Path:
    return Path(next(filter(None, map(os.environ.get, variables)), SHORT)).absolute()


def _writable(folder: Path) -> Path:
    try:
        folder.mkdir(parents=True, exist_ok=True)
        _probe(folder)
    except OSError as e:
        raise MachineLimit(
            f"Ray cannot write to its temporary folder {folder} on {socket.gethostname()}: "
            f"{e.strerror}. Set RAY_TMPDIR to a local disk with free space, under a path of at "
            f"most {MAX_TEMP_PATH} characters."
        ) from e
    return folder


def _probe(folder: Path) -> None:
    with tempfile.TemporaryFile(dir=folder) as file:
        file.write(bytes(PROBE_BYTES))


def has_spilled(place: Path) -> bool:
    """Return whether a spill folder holds any object."""
    with suppress(OSError):
        for folder in place.glob("ray_spilled_objects*"):
            with os.scandir(folder) as files:
                if any(files):
                    return True
    return False


def _why_full(folder: Path) -> str:
    try:
        usage = shutil.disk_usage(folder)
        share = float(os.environ.get("RAY_local_fs_capacity_threshold", FULL_SHARE))  # noqa: SIM112
        share -= EARLY_SHARE
        if usage.free < (1 - share) * usage.total:
            return f"that disk is over {share:.0%} full"
        _probe(folder)  # a quota does not show in the free space
    except OSError as e:
        return str(e.strerror)
    return ""


def _divert(link: Path) -> None:
    """Point the link at shared memory, where the files on the disk remain readable."""
    spare, disk = link.with_name(SPARE), link.with_name(DISK)
    memory = spare.readlink()
    memory.mkdir(mode=0o700)
    _mirror(disk, memory)
    spare.replace(link)
    _mirror(disk, memory)  # the files that Ray began meanwhile


def _mirror(disk: Path, memory: Path) -> None:
    for folder in filter(Path.is_dir, disk.iterdir()):
        (memory / folder.name).mkdir(exist_ok=True)
        for file in folder.iterdir():
            with suppress(FileExistsError):
                (memory / folder.name / file.name).symlink_to(file)

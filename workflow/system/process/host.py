"""Run a program on the host, from inside a container that `with_host.sh` has started.

A container has no Slurm commands, and those of the host need the host's libraries. As a program,
this module stands in for one on the host: it has that one's input, output and exit code, and its
end is also that one's. The program gets the host's environment, with the changes that Billow has
made to the container's.
"""

from __future__ import annotations

import json
import os
import shlex
import signal
import sys
import tempfile
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from workflow.errors import ConfigError

SCRIPT = Path(__file__).with_name("with_host.sh")
VARIABLE = "BILLOW_HOST_PIPES"  # names the folder of the pipes
FIRST_ENVIRONMENT = "environment.json"  # in that folder
PIPES = {  # in the order in which both sides open them
    "alive": os.O_WRONLY,
    "status": os.O_RDONLY,
    "stdin": os.O_WRONLY,
    "stdout": os.O_RDONLY,
    "stderr": os.O_RDONLY,
}
DRAIN_S = 5.0  # for the last output, whose pipe a child of the program may keep open


def in_container() -> bool:
    """Return whether `with_host.sh` has started this process or one of its ancestors."""
    return VARIABLE in os.environ


def on_host(words: Sequence[str]) -> list[str]:
    """Return a command that runs `words` outside of any container.

    Raises:
        ConfigError: The container does not see the pipes to its host.
    """
    if not in_container():
        return [*words]
    first = Path(os.environ[VARIABLE], FIRST_ENVIRONMENT)
    if not first.parent.is_dir():
        raise ConfigError(f"{first.parent} is missing. The container needs the host's /dev/shm.")
    if not first.exists():
        first.write_text(json.dumps(dict(os.environ)))
    return [sys.executable, "-P", "-m", __name__, *words]


def _script(folder: Path, words: Sequence[str]) -> str:
    first = json.loads((folder / FIRST_ENVIRONMENT).read_text())
    lines = [f"cd {shlex.quote(os.getcwd())} || exit"]
    for name in filter(str.isidentifier, first.keys() | os.environ.keys()):
        if name not in os.environ:
            lines.append(f"unset {name}")
        elif os.environ[name] != first.get(name):
            lines.append(f"export {name}={shlex.quote(os.environ[name])}")
    return "\n".join([*lines, f"exec {shlex.join(words)}", ""])


def _copy(source: int, target: int) -> threading.Thread:
    """Copy between two descriptors in the background, and then close the target."""

    def work() -> None:
        with suppress(OSError), open(target, "wb") as file:
            while data := os.read(source, 2**16):
                file.write(data)
                file.flush()

    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    return thread


def _run(words: Sequence[str]) -> int:
    folder = Path(os.environ[VARIABLE])
    request = Path(tempfile.mkdtemp(dir=folder))
    (request / "script").write_bytes(os.fsencode(_script(folder, words)))
    for name in PIPES:
        os.mkfifo(request / name)
    requests = os.open(folder / "requests", os.O_WRONLY | os.O_NONBLOCK)  # fails without a reader
    os.write(requests, f"{request.name}\n".encode())
    pipes = {name: os.open(request / name, mode) for name, mode in PIPES.items()}
    _copy(0, pipes["stdin"])
    outputs = [_copy(pipes["stdout"], os.dup(1)), _copy(pipes["stderr"], os.dup(2))]
    status = os.read(pipes["status"], 16)
    for thread in outputs:
        thread.join(DRAIN_S)
    return int(status) if status else 128 + signal.SIGTERM  # the host's side was ended


if __name__ == "__main__":
    for number in (signal.SIGUSR1, signal.SIGUSR2):  # srun survives a warning to the whole job
        signal.signal(number, signal.SIG_IGN)
    try:
        sys.exit(_run(sys.argv[1:]))
    except OSError as e:
        sys.exit(f"Cannot run {sys.argv[1]} outside the container: {e}")

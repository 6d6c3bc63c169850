"""The process of `workflow.runtime.ray_private.fork_server`.

python -m workflow.runtime.ray_private.fork_server_main LISTENER_FD MODULE...
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import resource
import runpy
import signal
import socket
import sys
from collections.abc import Mapping

from workflow.runtime.ray_private.launcher import AGENT, EXIT_CODE, MEMBER, peer_of
from workflow.system.process.parent_death import Lifeline, exit_with_parent, exit_with_pipe
from workflow.system.process.signals import STOPS

# Libraries read these variables when they are loaded, so a fork cannot have other values.
READ_ON_IMPORT = (
    *("LD_", "GLIBC_", "MALLOC_", "NPY_", "OMP_", "MKL_", "OPENBLAS_"),
    *("TORCH_", "TORCHDYNAMO_", "PYTORCH_", "ATEN_", "DNNL_", "ONEDNN_"),
)


def main() -> None:
    """Import the modules, and run the script of each request in a fork."""
    listener_fd, *modules = sys.argv[1:]
    exit_with_parent()
    gc.disable()
    for module in modules:
        importlib.import_module(module)
    gc.freeze()  # a collection would copy the shared pages
    gc.enable()
    with socket.socket(fileno=int(listener_fd)) as listener:
        line = _fork_for_each(listener)

    client = peer_of(line)
    _, streams, _, _ = socket.recv_fds(line, 1, 3)
    with line.makefile("rb") as text:
        request = json.loads(text.readline())
    if not _fits(request["environment"]):
        os._exit(0)
    _imitate(client, streams, request["environment"])
    exit_with_pipe(line.fileno())
    line.send(b"s")
    sys.argv = request["arguments"]
    if sys.argv[0].endswith(AGENT):  # it would take another parent for the raylet's death
        os.environ["RAY_enable_pipe_based_agent_to_parent_health_check"] = "1"  # noqa: SIM112
        # Its input never ends. Reading from `line` instead would suppress that socket's signal.
        endless, _ = os.pipe()
        os.dup2(endless, 0)
        sys.path.insert(0, os.path.dirname(sys.argv[0]))
    if sys.argv[0].endswith(MEMBER):
        _report_exit_of_fork(line)
    line.detach()  # it stays open until the process has ended
    runpy.run_path(sys.argv[0], run_name="__main__")


def _fork_for_each(listener: socket.socket) -> socket.socket:
    """Return each connection in a process of its own. The server itself never returns."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # leaves no zombies
    while True:
        line, _ = listener.accept()
        if os.fork() == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            return line
        line.close()


def _report_exit_of_fork(line: socket.socket) -> None:
    """Return in a further fork, as only its parent can learn that a signal has killed it."""
    lifeline = Lifeline()
    if child := os.fork():
        _, status = os.waitpid(child, 0)
        line.send(EXIT_CODE.pack(os.waitstatus_to_exitcode(status)))
        os._exit(0)
    exit_with_pipe(lifeline.child_end)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, STOPS)


def _fits(environment: Mapping[str, str]) -> bool:
    names = (name for name in environment if name.startswith(READ_ON_IMPORT))
    return all(environment[name] == os.environ.get(name, "") for name in names)


def _imitate(client: int, streams: list[int], environment: Mapping[str, str]) -> None:
    """Take on the state that the script would have had in the client's process."""
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.chdir(f"/proc/{client}/cwd")
    group = os.getpgid(client)
    os.setpgid(0, 0 if group == client else group)
    for limit in (resource.RLIMIT_NOFILE, resource.RLIMIT_NPROC, resource.RLIMIT_AS):
        resource.setrlimit(limit, resource.prlimit(client, limit))
    os.environ.clear()
    os.environ.update(environment)
    folders = filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))
    sys.path[:] = dict.fromkeys([*folders, *sys.path])
    importlib.invalidate_caches()
    if "numpy.random" in sys.modules:  # or all forks would draw the same numbers
        sys.modules["numpy.random"].seed()
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.seed()


if __name__ == "__main__":
    main()

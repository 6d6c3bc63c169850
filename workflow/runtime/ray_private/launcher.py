"""Run a raylet's agent or worker without needless imports, and let it die with the raylet.

    python -I -S launcher.py PROGRAM [ARGUMENT ...]

An orphaned agent otherwise tries for a minute to report the raylet's death to a head that is gone
too, and a starting worker tries as long to connect. Only the standard library is imported, for a
quick start.

If there is a fork server, it runs the program, which may also be a member of an ensemble. This
process then stands in for it as its parent's child, and each of the two ends with the other.
"""

import ctypes
import json
import os
import signal
import socket
import struct
import sys

SET_PARENT_DEATH_SIGNAL = 1  # prctl option; it persists across exec
FORK_SERVERS = "BILLOW_FORK_SERVERS"  # JSON: abstract socket addresses by GLIBC_TUNABLES
WORKER, AGENT = "workers/default_worker.py", "runtime_env/agent/main.py"
MEMBER = "ensemble/member_main.py"
EXIT_CODE = struct.Struct("i")  # which only a member reports
CREDENTIALS = struct.Struct("iII")  # process, user, group
CONTEXT, LANGUAGE = "--serialized-runtime-env-context=", "--language=PYTHON"


def is_idle_agent(command: list[str]) -> bool:
    """Return whether this is a minimal dashboard agent. The raylet needs it only to stay alive."""
    return "--minimal" in command and any(word.endswith("dashboard/agent.py") for word in command)


def without_setup(command: list[str]) -> tuple[list[str], dict[str, str]]:
    """Return a worker's own command and variables, if its runtime environment has nothing else.

    Ray starts each worker through a script that imports all of Ray only to set these variables.
    Any other command is returned as it is.
    """
    if LANGUAGE not in command or os.path.basename(command[1]) != "setup_worker.py":
        return command, {}
    given = [word for word in command if word.startswith(CONTEXT)]
    context = json.loads(given[0].removeprefix(CONTEXT) or "{}") if given else {}
    variables = context.pop("env_vars", None) or {}
    python = context.pop("py_executable", None) or command[0]
    if any(context.values()) or python != command[0] or "$" in "".join(variables.values()):
        return command, {}
    return [python, *(word for word in command[2:] if word not in (*given, LANGUAGE))], variables


def peer_of(line: socket.socket) -> int:
    """Return the process at the other end, or raise PermissionError if it is another user's."""
    found = line.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size)
    pid, user, _ = CREDENTIALS.unpack(found)
    if user != os.geteuid():
        raise PermissionError("the peer belongs to another user")
    return int(pid)


def run_forked(arguments: list[str], environment: dict[str, str]) -> bool:
    """Have the fork server run a script until it ends. Return False if it did not start."""
    servers = json.loads(environment.get(FORK_SERVERS, "{}"))
    address = servers.get(environment.get("GLIBC_TUNABLES", ""))
    if address is None:
        return False
    request = {"arguments": arguments, "environment": environment}
    with socket.socket(socket.AF_UNIX) as line:
        try:
            line.connect("\0" + address)
            peer_of(line)
            socket.send_fds(line, [b"r"], [0, 1, 2])
            line.sendall(json.dumps(request).encode() + b"\n")
            started = bool(line.recv(1))
        except OSError:
            return False
        code = line.recv(EXIT_CODE.size)
    if started and arguments[0].endswith(MEMBER):
        exit_like(EXIT_CODE.unpack(code)[0] if code else -signal.SIGKILL)
    return started


def exit_like(code: int) -> None:
    """Exit with a code, or by the signal that a negative one stands for."""
    if code < 0:
        if code != -signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    sys.exit(code)


if __name__ == "__main__":
    ctypes.CDLL(None).prctl(SET_PARENT_DEATH_SIGNAL, signal.SIGKILL)
    if os.getppid() == int(os.environ.get("RAY_RAYLET_PID", os.getppid())):
        while is_idle_agent(sys.argv[1:]):
            signal.pause()
        program, added = without_setup(sys.argv[1:])
        variables = {**os.environ, **added}
        script = program[2:] if program[1] in ("-u", "-P") else program[1:]
        if not (script[0].endswith((WORKER, AGENT, MEMBER)) and run_forked(script, variables)):
            os.execve(program[0], program, variables)

"""Run a part of the simulation on its own share of a node.

    slots launch NODES SLOTS GPUS OPTIONS PROGRAM ...   a member, under srun, in a free slot
    slots share SLOT SLOTS GPUS                         on the node; SLOT `rank` is the local rank

Slurm could divide the nodes itself, but it would ignore the learners' GPUs, and after the loss of a
node it never frees the cores of the steps that were running (seen in 22.05).
"""

from __future__ import annotations

import itertools
import os
import shlex
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from workflow.errors import ConfigError
from workflow.jobs.slurm_commands import allocated_nodes
from workflow.process.host import on_host
from workflow.utils import gpus

COMMAND = (sys.executable, "-P", "-m", "workflow.jobs.slots")
UNCHANGED = -1  # for GPUS: the user's srun options choose them
CONTAINER = "BILLOW_CONTAINER"  # a variable that passes `--container` to `launch`
POLL_S = 0.2
RESPOND_S = 20.0  # for a node to run a command


def launch(
    nodes: list[str], slots: int, count: int, options: str, words: Sequence[str]
) -> NoReturn:
    """Wait for a free slot on a working node, and become the srun that holds it."""
    logged = False
    while nodes:
        for slot, node in itertools.product(range(slots), [*nodes]):
            if node not in nodes or (lock := _lock(node, slot)) is None:
                continue
            if _works(node):
                lock.set_inheritable(True)
                container = shlex.split(os.environ.get(CONTAINER, ""))
                place = entering(str(slot), slots, count, container=container)
                _become([*_srun(node), *shlex.split(options), *place, *words])
            lock.close()
            nodes.remove(node)
        if nodes and not logged:
            sys.stderr.write(f"Waiting for a free slot on {', '.join(nodes)}.\n")
            logged = True
        time.sleep(POLL_S)
    sys.exit("All of the simulation's nodes have failed.")


def entering(slot: str, slots: int, count: int, *, container: Sequence[str]) -> list[str]:
    """Return a prefix that gives a program its `share`. The program is outside the container."""
    ask = shlex.join([*container, *COMMAND, "share", slot, str(slots), str(count)])
    lines = [
        "set -eo pipefail",
        f"share=$({ask} </dev/null | tail -n 1)",  # a container may print a greeting
        'eval "$share"',
        'command -v -- "$1" >/dev/null || set -- ./"$@"',  # like srun, try the current folder
        'exec "$@"',
    ]
    return ["/bin/bash", "-c", "; ".join(lines), "billow"]


def share(slot: str, slots: int, count: int) -> str:
    """Return a shell line that takes a share of the first `count` GPUs, and a slot's CPUs."""
    index = int(os.environ["SLURM_LOCALID"] if slot == "rank" else slot)
    commands = []
    if slot != "rank":
        cpus = [str(cpu) for cpu in sorted(os.sched_getaffinity(0), key=_core_of)]
        commands.append(f"taskset -pc {','.join(gpus.share(cpus, index, slots))} $$ >/dev/null")
    if count != UNCHANGED:
        mine = gpus.share((gpus.listed() or [])[:count], index, slots)
        commands += [f"export {name}={shlex.quote(ids)}" for name, ids in gpus.only(mine).items()]
    return "; ".join(commands)


def _srun(node: str) -> list[str]:
    return on_host(
        ["srun", "--overlap", f"--nodelist={node}", "--nodes=1", "--ntasks=1", "--mem=0"]
    )


def _lock(node: str, slot: int) -> socket.socket | None:
    """Take a slot until the last process that has the returned socket ends."""
    lock = socket.socket(socket.AF_UNIX)
    try:
        lock.bind(f"\0billow-{os.environ['SLURM_JOB_ID']}-{node}-{slot}")
    except OSError:
        lock.close()
        return None
    return lock


def _works(node: str) -> bool:
    """Ask Slurm and, as it takes minutes to notice a dead node, try the node before a retry."""
    if node == os.environ["SLURMD_NODENAME"]:
        return True
    with suppress(ConfigError):  # the controller is busy
        if node not in allocated_nodes():
            return False
    try:
        retry = os.environ.get("BILLOW_ATTEMPT", "1") != "1"
        return not (retry and subprocess.call([*_srun(node), "true"], timeout=RESPOND_S))
    except subprocess.TimeoutExpired:
        return False


def _core_of(cpu: int) -> tuple[int, int]:
    """Sort the hardware threads of a core together."""
    with suppress(OSError):
        text = Path(f"/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list").read_text()
        return int(text.replace("-", ",").partition(",")[0]), cpu
    return cpu, cpu


def _become(words: Sequence[str]) -> NoReturn:
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(words[0], [*words])
    except OSError as e:
        sys.exit(f"Cannot run {words[0]}: {e.strerror}")


if __name__ == "__main__":
    action, where, per_node, gpu_count, *rest = sys.argv[1:]
    if action == "launch":
        launch(where.split(","), int(per_node), int(gpu_count), rest[0], rest[1:])
    sys.stdout.write(f"{share(where, int(per_node), int(gpu_count))}\n")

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

from workflow.commands.jobs.slurm_commands import allocated_nodes
from workflow.commands.jobs.slurm_options import merge, name_of, values
from workflow.errors import ConfigError
from workflow.system import gpus
from workflow.system.process.host import on_host

COMMAND = (sys.executable, "-P", "-m", "workflow.commands.jobs.slots")
UNCHANGED = -1  # for GPUS: the job has none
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
                _become([*_whole_node_srun(node, shlex.split(options)), *place, *words])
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
    """Return a shell line that takes a share of the first `count` GPUs, and of a slot's CPUs.

    If the node has fewer GPUs, they count several times.
    """
    rank = int(os.environ.get("SLURM_LOCALID", "0"))

    def part(ids: Sequence[str]) -> list[str]:
        if slot == "rank":
            return gpus.share(ids, rank, slots)
        ranks = int(os.environ.get("SLURM_NTASKS", "1"))  # of this member
        return gpus.share(gpus.share(ids, int(slot), slots), rank, ranks)

    commands = []
    if slot != "rank":
        commands.append(f"taskset -pc {','.join(part(_usable_cpus()))} $$ >/dev/null")
    if count != UNCHANGED:
        first = itertools.islice(itertools.cycle(gpus.listed() or []), count)
        mine = [*dict.fromkeys(part([*first]))]
        commands += [f"export {name}={shlex.quote(ids)}" for name, ids in gpus.only(mine).items()]
    return "; ".join(commands)


def _usable_cpus() -> list[str]:
    """Return the step's CPUs, core by core, without the hardware threads that it has declined."""
    cpus = sorted(os.sched_getaffinity(0), key=_core_of)
    threads = int(os.environ.get("SLURM_THREADS_PER_CORE") or len(cpus))
    cores = itertools.groupby(cpus, key=lambda cpu: _core_of(cpu)[0])
    return [str(cpu) for _, core in cores for cpu in itertools.islice(core, threads)]


def _whole_node_srun(node: str, options: Sequence[str]) -> list[str]:
    """Return an srun whose task has all CPUs for `share`, and is only told its `--cpus-per-task`.

    With that option, Slurm 24.11 would ignore `--whole`.
    """
    others = [option for option in options if name_of(option) != "--cpus-per-task"]
    cpus = values(options).get("--cpus-per-task", "1")
    return [*_srun(node, others), "/usr/bin/env", f"SLURM_CPUS_PER_TASK={cpus}"]


def _srun(node: str, options: Sequence[str] = ()) -> list[str]:
    derived = ["--overlap", f"--nodelist={node}", "--nodes=1", "--ntasks=1", "--mem=0"]
    return on_host(["srun", *merge(derived, options)])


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

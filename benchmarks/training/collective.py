"""A whole run with `cluster.scheme: gloo_collective`, beside DDP on Gloo, on several hosts.

The hosts are network namespaces with one one-thread learner each, so this needs root. Gradients
cross a bridge in the kernel. Models and batches are those of `whole_job`; Billow also validates.
Steps are timed from step 20 on, when Billow has read the file that DDP holds in memory.
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.common.rows import row, show
from benchmarks.training import whole_job
from workflow.commands.drill.network import Network, address, why_unavailable
from workflow.errors import ConfigError
from workflow.state.journal import read_journal

CASES = {"medium": ("3.7M", 120), "wide": ("50M", 40)}  # parameters and steps
INTERFACE = "fast0"


def add_bridge(network: Network) -> None:
    """Connect the hosts again, because their switch, a Python thread, would set the pace."""

    def ip(host: str, *commands: str) -> None:
        batch = [*network.enter(host), "sh", "-c", "PATH=$PATH:/usr/sbin:/sbin ip -batch -"]
        subprocess.run(batch, input="\n".join(commands), text=True, check=True)

    first = network.hosts[0]
    ip(first, "link add bridge0 type bridge", "link set bridge0 up")
    for index, host in enumerate(network.hosts):
        peer = f"peer name {INTERFACE} mtu 9000 netns {network.processes(host)[0].pid}"
        port = f"port{index}"
        ip(
            first,
            f"link add {port} mtu 9000 type veth {peer}",
            f"link set {port} master bridge0 up",
        )
        ip(host, f"address add {address(index, 1)}/24 dev {INTERFACE}", f"link set {INTERFACE} up")


def billow(network: Network, head: str, case: str, folder: Path) -> float:
    steps, hosts = CASES[case][1], network.hosts
    command = [sys.executable, "-m", "billow", "run", whole_job.write_config(folder, case, steps)]
    command += [f"learners.count={len(hosts)}", "cluster.scheme=gloo_collective"]
    command += [f"cluster.interfaces=[{INTERFACE}]", "--address", head, "--out", folder / "run"]
    options: dict[str, Any] = {"env": network.environment(), "stdout": subprocess.DEVNULL}
    subprocess.run([*network.enter(hosts[0]), *map(str, command)], check=True, **options)
    events = [*read_journal(folder / "run")]
    assert {e["host"] for e in events if e["event"] == "learner/join"} == set(hosts)
    times = [e["t"] for e in events if e["event"] == "reduce/update"]
    assert len(times) == steps
    return whole_job.step_ms(times)


def ddp(network: Network, case: str, folder: Path) -> float:
    ranks = []
    for rank, host in enumerate(network.hosts):
        command = [sys.executable, "-m", __name__, rank, len(network.hosts), case, folder]
        command = [*network.enter(host), *map(str, command)]
        ranks.append(subprocess.Popen(command, env=network.environment()))
    exit_codes = [rank.wait() for rank in ranks]
    if any(exit_codes):
        raise RuntimeError("A rank of DDP failed.")
    return whole_job.step_ms(json.loads((folder / "ddp.json").read_text()))


def compare(hosts: int, cases: Sequence[str], rounds: int) -> list[dict[str, Any]]:
    """Return the round with the median ratio for each case."""
    rows = []
    with (
        tempfile.TemporaryDirectory() as place,
        Network(hosts, ["eth0"], folder=Path(place), seed=0) as network,
    ):
        add_bridge(network)
        head = network.start_ray(2048)
        for case in cases:
            name, found = f"{CASES[case][0]} parameters, {hosts} hosts", []
            for _ in range(rounds):
                with tempfile.TemporaryDirectory() as folder:
                    ours = billow(network, head, case, Path(folder))
                    found.append(row(name, "ms", ours, "DDP", ddp(network, case, Path(folder))))
            median = statistics.median_low(one["ratio"] for one in found)
            rows.append(next(one for one in found if one["ratio"] == median))
    return rows


def run(quick: bool = False) -> list[dict[str, Any]]:
    """Return the step times on two and four hosts, or one round of the smallest case."""
    if why := why_unavailable():
        raise ConfigError(f"This benchmark cannot create hosts: {why}.")
    if quick:
        rows = compare(2, ["medium"], 1)
    else:
        rows = [one for hosts in (2, 4) for one in compare(hosts, [*CASES], 3)]
    show("Collective mean on several hosts, per step", rows, 1)
    return rows


if __name__ == "__main__":
    own, size, name, meeting = sys.argv[1:]
    whole_job.ddp_worker(int(own), name, CASES[name][1], Path(meeting), int(size), INTERFACE)

"""Count the bytes that cross the network when large fields are streamed between two hosts.

The hosts are network namespaces, so this needs root. The placement is the worst one: the writer is
on one host, the reader and the driver are on the other, and both have a learner. Every sample is
drawn about eight times. A second run reads a file and is resumed, to count the frames on each host.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import numpy as np

import billow
from benchmarks.common.rows import row, show
from benchmarks.streaming import frame_counts, large_fields
from workflow.commands.drill.network import Network, why_unavailable
from workflow.errors import ConfigError
from workflow.state.journal import read_journal

SETTINGS = ("learners.count=2", "replay.batches_per_sample=4", "diagnosis.enabled=false")


def transferred_bytes(network: Network) -> int:
    """Return the bytes that the first host has sent and received, with all headers."""
    command = [*network.enter(network.hosts[0]), "cat", "/proc/net/dev"]
    table = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    counts = table.partition("eth0:")[2].split()
    return int(counts[0]) + int(counts[8])


def frames_per_host(network: Network, head: str, folder: Path) -> list[list[int]]:
    """Return the frames on each host at the end of a run, and once it has been resumed."""
    with billow.Writer(folder / "file.bp5") as writer:
        for i in range(30):
            writer.write(i, {"u": np.random.default_rng(i).standard_normal((1024, 256), "f4")})
    out = folder / "resumed"
    source = f"source.contact={folder}/file.bp5", "source.tiles={y: 2}"
    for words in (
        (folder / "c.yaml", *SETTINGS, *source, "--out", out),
        ("--resume", out, "limits.steps_after_end=1"),
    ):
        command = frame_counts.command(out, "run", *words, "--address", head)
        command = [*network.enter(network.hosts[0]), *command]
        subprocess.run(command, check=True, env=network.environment(), stdout=subprocess.DEVNULL)
    return frame_counts.recorded(out)[:2]


def run(quick: bool = False) -> list[dict[str, Any]]:
    """Return the traffic beside the size of the data, the driver's memory and the frame counts."""
    if why := why_unavailable():
        raise ConfigError(f"This benchmark cannot create hosts: {why}.")
    planes = 16 if quick else 64
    with (
        tempfile.TemporaryDirectory() as name,
        Network(2, ["eth0"], folder=Path(name), seed=0) as net,
    ):
        folder, (first, second) = Path(name), net.hosts
        (folder / "c.yaml").write_text(json.dumps(large_fields.config(f"{folder}/live.sst")))
        head = net.start_ray(1536)
        before = transferred_bytes(net)
        options: dict[str, Any] = {"env": net.environment(), "stdout": subprocess.DEVNULL}
        write = large_fields.python(f"import os; os.chdir({name!r}); write({planes}, 'eth0')")
        with subprocess.Popen([*net.enter(second), *write], **options) as writer:
            try:
                train = [sys.executable, "-m", "billow", "run", f"{folder}/c.yaml", *SETTINGS]
                train += ["--address", head, "--out", f"{folder}/run"]
                subprocess.run([*net.enter(first), *train], check=True, **options)
            finally:
                writer.kill()
        moved = transferred_bytes(net) - before
        summary = json.loads((folder / "run/summary.json").read_text())
        joined = {(e["event"], e["host"]) for e in read_journal(folder / "run") if "host" in e}
        ended, resumed = frames_per_host(net, head, folder)
    assert {("transform/join", first), ("learner/join", first), ("learner/join", second)} <= joined
    rows = [
        row("network traffic", "GB", moved / 1e9, "the data", large_fields.data_gb(planes)),
        row("driver's peak memory", "GB", summary["peak_memory_bytes"]["driver"] / 1e9),
    ]
    rows += [
        row(f"{host} {when} a resume", "frames", count)
        for when, counts in (("before", ended), ("after", resumed))
        for host, count in zip((first, second), counts, strict=True)
    ]
    show("Large fields on two hosts", rows, 2)
    return rows

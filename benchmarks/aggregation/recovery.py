"""Cost of a killed process during averaging, compared with hivemind and torchft.

    billow bench recovery --peer-python P/bin/python

Reports the median round, the slowest round from the kill onwards and the number of failed rounds,
for 1,000,000 values. See benchmarks.peers for installation. The three set-ups differ:

- Billow loses one of four reducers. The gradients survive and are included, and every mean is
  verified. The others lose a process together with its gradient, and their means are not verified.
- hivemind averages in pairs (2 x 2), so one of three survivors is unmatched and hits our 8 s
  timeout. With one group of four, it lost only 0 and 2 of 24 rounds in two trials. Rounds are
  counted per survivor and include matchmaking.
- torchft has three replicas, and steps are counted per survivor. The slowest step includes our 0.5
  s timeout for the dead replica.
- Only Billow restarts the killed process.
"""

from __future__ import annotations

import json
import signal
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
from rich.console import Console

from benchmarks.aggregation.averaging import Rounds
from benchmarks.common.processes import PEERS_FOLDER, call, installed, peer_python
from benchmarks.common.rows import row, show
from workflow.averaging import Grid
from workflow.runtime.ray_executor import RayExecutor
from workflow.state.journal import Journal

PEERS = {"hivemind": "hivemind_rounds", "torchft": "torchft_steps"}
VALUES = 1_000_000


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Measure all that are installed, and print the table."""
    console, rounds = Console(), 4 if quick else 8
    peers = [name for name, script in PEERS.items() if installed(name, console, module=script)]
    mine, rows = ours(VALUES, rounds), []
    for name in peers:
        its = theirs(PEERS[name], VALUES, rounds)
        peer, lost = f"{name} {its['version']}", f"{its['lost']} of {its['of']} lost"
        rows += [
            row("clean round", "ms", mine["clean_ms"], peer, 1e3 * its["clean_s"]),
            row(
                f"slowest after a kill, {lost}",
                "ms",
                mine["slowest_ms"],
                peer,
                1e3 * its["slowest_s"],
            ),
        ]
    if not peers:
        rows.append(row("clean round", "ms", mine["clean_ms"]))
        rows.append(row("slowest after a kill", "ms", mine["slowest_ms"]))
    show("averaging with one process killed (Billow loses no round)", rows, 0)
    return rows


def ours(values: int, rounds: int) -> dict[str, float]:
    """AssertionError if a mean is wrong, so that none can be lost."""
    host = RayExecutor(address=None, object_store_mb=512, cpus={}, gpus={})
    try:
        with tempfile.TemporaryDirectory() as folder:
            journal = Journal(Path(folder) / "run.jsonl", source="run")
            reducers = Rounds(host, Grid(), journal=journal, values=values)
            reducers.take()  # the first one is slower
            clean = [reducers.take()["took_s"] for _ in range(rounds)]
            struck = [reducers.take(strike=(3, signal.SIGKILL))["took_s"]]
            struck += [reducers.take()["took_s"] for _ in range(rounds - 1)]
    finally:
        host.close()
    return {"clean_ms": 1e3 * float(np.median(clean)), "slowest_ms": 1e3 * max(struck)}


def theirs(script: str, values: int, rounds: int) -> dict[str, Any]:
    said = call([peer_python(), PEERS_FOLDER / f"{script}.py", str(values), str(rounds)])
    found: dict[str, Any] = json.loads(said.strip().splitlines()[-1])
    return found

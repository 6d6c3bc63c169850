"""Time to open a run's dashboard, as a function of journal length.

python -m benchmarks.pipeline.page [--events N] [--folder FOLDER] [--kept]  (or `billow bench page`)

A journal of N events (10 million: 2.2 GB) is written to FOLDER unless it exists. It imitates a run
with two learners: three quarters of the events are losses with their terms, and there is one
heartbeat per second. `billow watch --page` is then started twice: without a cache, reading the
whole journal, and with the cache that a run would leave. Each is timed from launch until all charts
have arrived at a width of 800 pixels; preview curves arrive earlier. On a busy machine, the
server's CPU time is more reliable. `--kept` skips the first start if FOLDER has been opened before.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.rows import row, show
from workflow.monitor import snapshot_folder
from workflow.state.journal import FOLDER

BLOCK = 10_000
LOSS = (
    b'{"t":%.3f,"source":"run","event":"learner/loss","step":%d,"learner":"learner-%d","part":%d,'
    b'"value":%.17g,"terms":{"total":%.17g,"distance":%.17g,"kl":%.17g},"busy_s":%.5f}\n'
)
BEAT = b'{"t":%.3f,"source":"run","event":"run/heartbeat","pid":%d}\n'  # one a second
DIGEST = (
    b'{"t":%.3f,"source":"run","event":"weights/digest","step":%d,"learner":"learner-0",'
    b'"value":"%032x"}\n'
)


def run(
    *, quick: bool, events: int = 10_000_000, folder: Path | None = None, kept: bool = False
) -> Any:
    """Measure both, and print the table."""
    events = 200_000 if quick else events
    with tempfile.TemporaryDirectory(prefix="billow-page-") as place:
        home = folder or Path(place)
        size = written(home, events)
        ways = ["without cache", "with cache"][int(kept) :]
        if not kept:
            shutil.rmtree(home / snapshot_folder.FOLDER, ignore_errors=True)
        rows = []
        for what in ways:
            first_s, opened_s, busy_s, peak = opened(home, events)
            rows.append(row(f"{events:,} events, {size:,.0f} MB: {what}", "s", opened_s))
            rows.append(row("  first loss curves", "s", first_s))
            rows.append(row("  server CPU time", "s", busy_s))
            rows.append(row("  server peak memory", "MB", peak))
    show("time from launch until all charts are loaded", rows, 1)
    return rows


def written(folder: Path, events: int) -> float:
    """Write the journal, if it is not there yet. [MB]"""
    file = folder / FOLDER / "run.jsonl"
    if not file.exists():
        file.parent.mkdir(parents=True)
        numbers = np.random.default_rng(0).random((BLOCK, 3)).tolist()
        with file.open("wb") as lines:
            for first in range(0, events, BLOCK):
                count = range(first, min(events, first + BLOCK))
                lines.write(b"".join(_line(n, *numbers[n % BLOCK]) for n in count))
    return file.stat().st_size / 1e6


def _line(n: int, distance: float, kl: float, busy_s: float) -> bytes:
    t, step = 1.8e9 + n / 1000, n // 4
    if n % 1000 == 999:
        return BEAT % (t, os.getpid())
    if n % 4 == 3:
        return DIGEST % (t, step, n)
    total = (distance + kl) * (1.0 + 1e6 / (1e6 + n))
    return LOSS % (t, step, n % 2, n % 2, total, total, distance, kl, 1e-3 * busy_s)


def opened(folder: Path, events: int) -> tuple[float, float, float, float]:
    """Time until there is a curve, until all charts are there, the server's processor time until
    then [s], and its memory at most [MB]."""
    began = time.perf_counter()
    command = [sys.executable, "-m", "workflow.commands.cli", "watch", str(folder), "--page"]
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server,
        ExitStack() as stack,
    ):
        stack.callback(server.terminate)
        assert server.stdout is not None
        url = server.stdout.readline().split()[1]
        while not _asked(url, "chart?name=learning/total&width=800")["curves"]:
            time.sleep(0.1)
        first_s = time.perf_counter() - began
        while (news := _asked(url, "news"))["reading"] or news["events"] < events:
            time.sleep(0.1 if events < 10**6 else 1.0)
        for name in news["charts"]:
            _asked(url, f"chart?name={urllib.parse.quote(name)}&width=800")
        taken_s = time.perf_counter() - began
        ticks = Path(f"/proc/{server.pid}/stat").read_text().rpartition(")")[2].split()[11:13]
        busy_s = sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
        status = Path(f"/proc/{server.pid}/status").read_text()
    return first_s, taken_s, busy_s, int(status.partition("VmHWM:")[2].split()[0]) / 1024


def _asked(url: str, path: str) -> Any:
    with urllib.request.urlopen(url + path) as answer:
        return json.load(answer)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Measure the time to open a run's dashboard.")
    parser.add_argument(
        "--events", type=int, default=10_000_000, help="events in the journal (default: 10000000)"
    )
    parser.add_argument("--folder", type=Path, help="folder in which to keep the journal for reuse")
    parser.add_argument("--kept", action="store_true", help="measure only with the existing cache")
    options = parser.parse_args()
    run(quick=False, events=options.events, folder=options.folder, kept=options.kept)

"""Time to resume, report on and open the page of a long run, against a short one.

python -m benchmarks.pipeline.long_runs [--steps N]        (or `billow bench long_runs`)

Training a million steps takes too long for a benchmark. Instead, the journal of a real run of 200
steps is preceded by renumbered copies of its step events, and the caches are brought up to date as
the run's background process does. Each command is then timed in a new process, from its start to
its exit; the resume takes 100 more steps. The ledger is timed on its own, with one box per step.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

import billow
from benchmarks.common.rows import row, show, timed
from workflow.data.types import Key
from workflow.driver.launch import launch
from workflow.monitor.overview_reader import read_overview
from workflow.monitor.page.reader import PageReader
from workflow.state.journal import STEP_EVENTS, Event, encode, read_journal, run_file
from workflow.state.ledger import Ledger, LedgerTable, restore_ledger
from workflow.system.processes import python_environment

SHORT, REAL = 10_000, 200  # steps
OPEN_PAGE = """
import sys, time, pathlib
from workflow.monitor.page.reader import PageReader
reader = PageReader(pathlib.Path(sys.argv[1]))
reader.start()
while reader.news({})["reading"]:
    time.sleep(0.02)
"""


def run(*, quick: bool, steps: int = 1_000_000) -> list[dict[str, Any]]:
    """Measure both lengths, and print the table."""
    short, steps = (SHORT // 10, SHORT) if quick else (SHORT, steps)
    with tempfile.TemporaryDirectory(prefix="billow-long-") as place:
        config = tiny_config(Path(place))
        folder, _ = launch(config, out=Path(place, "sample"), inline=True)
        events = [e for e in read_journal(run_file(folder)) if e["event"] in STEP_EVENTS]
        times = [measured(config, Path(place, str(n)), events, n) for n in (short, steps)]
    peer = f"after {short:,} steps"
    rows = [row(case, "s", times[1][case], peer, times[0][case]) for case in times[0]]
    show(f"after {steps:,} steps", rows, 2)
    return rows


def tiny_config(folder: Path) -> dict[str, Any]:
    """Write a few small fields, and return a config that trains REAL steps on them."""
    with billow.Writer(folder / "u.bp5") as writer:
        for step in range(40):
            writer.write(step, {"u": np.sin(np.arange(32) + step / 4).astype("float32")})
    network = {"use": "torch.nn:Conv1d", "in_channels": 1, "out_channels": 1, "kernel_size": 1}
    return {
        "source": {"contact": str(folder / "u.bp5")},
        "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}]},
        "replay": {"batch_size": 4, "batches_per_sample": 1},
        "learners": {
            "count": 2,
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "torch.optim:AdamW"},
        },
        "limits": {"steps_after_end": 2 * REAL, "max_steps": REAL},
    }


def measured(
    config: dict[str, Any], folder: Path, events: list[Event], steps: int
) -> dict[str, float]:
    """Return the seconds that each case takes after so many steps."""
    launch(config, out=folder, inline=True, observer=partial(lengthened, events, steps - REAL))
    read_overview(folder)
    PageReader(folder).finish()
    resume = ["run", "--resume", str(folder), "--inline", f"limits.max_steps={REAL + 100}"]
    times = {"resume and exit": command_s("-m", "billow", *resume)}
    assert json.loads((folder / "summary.json").read_text())["training_steps"] == REAL + 100
    times["report"] = command_s("-m", "billow", "report", str(folder))
    times["page, all charts"] = command_s("-c", OPEN_PAGE, str(folder))
    return times | {"restore and close the ledger": ledger_s(steps)}


@contextmanager
def lengthened(
    events: list[Event], steps: int, folder: Path, plan: object
) -> Iterator[Callable[[], None]]:
    """Start a run's journal with copies of REAL steps' events, which end at step -1."""
    with run_file(folder).open("wb") as file:
        for first in range(-steps, 0, REAL):
            earlier_s = -first * 0.01
            file.writelines(
                encode({**event, "t": event["t"] - earlier_s, "step": event["step"] + first})
                for event in events
            )
    yield lambda: None


def command_s(*arguments: str) -> float:
    """Return the wall time of a Python process."""
    options: dict[str, Any] = {"env": python_environment(), "stdout": subprocess.DEVNULL}
    return timed(lambda: subprocess.run([sys.executable, *arguments], **options).check_returncode())


def ledger_s(boxes: int) -> float:
    """Return the time to restore a ledger, settle it and check its balance."""
    ledger = Ledger()
    for iteration in range(boxes):
        ledger.received(key := Key("u", iteration, 0))
        ledger.transformed(key)
        ledger.trained([key], [])
    state = LedgerTable().of(ledger)

    def restore_and_close() -> None:
        again = Ledger()
        restore_ledger(again, state, until=lambda key: True, accepts_all=lambda *span: True)
        again.reconcile()
        again.settle(default_why="")
        assert again.balance().fates["trained"] == boxes

    return timed(restore_and_close)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Compare a long run with a short one.")
    parser.add_argument("--steps", type=int, default=1_000_000, help="(default: 1000000)")
    run(quick=False, steps=parser.parse_args().steps)

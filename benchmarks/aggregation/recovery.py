"""The cost of a learner that is killed during training, beside torchft and hivemind.

    billow bench recovery --peer-python P/bin/python

Three one-thread workers train the small model of `billow bench step`, and one receives SIGKILL at
a random time. The pause is the longest gap between two updates from then on. A step is lost if its
batch gives no update; for Billow, also if the update lacks any of the three micro-batches.

Only Billow replaces the worker. Its run is longer, so that the pause also covers the replacement
joining. See benchmarks.peers for installation.
"""

from __future__ import annotations

import json
import os
import random
import signal
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.common.processes import call
from benchmarks.common.rows import row, show
from benchmarks.training.other_libraries import MODULES, Trial, available, train
from benchmarks.training.step import BATCH_SIZE, SMALL, config
from workflow.state.journal import journal_files, read_journal

WORKERS, VICTIM = 3, "learner-2"
KILL_AT, STEPS, PEER_STEPS = 20, 400, 30
JITTER_S = 0.6  # makes the kill independent of the boundaries of Billow's blocks


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Print and return the results of 3 trials, or of one."""
    libraries = list(filter(available, MODULES))
    trials = [[ours(), *map(theirs, libraries)] for _ in range(1 if quick else 3)]
    finished = [list(filter(None, some)) for some in zip(*trials, strict=True)]
    mine, *others = filter(None, finished)
    rows = []
    for case, unit, measure in (
        ("median pause", "ms", lambda some: median(map(pause_ms, some))),
        ("shortest pause", "ms", lambda some: min(map(pause_ms, some))),
        ("longest pause", "ms", lambda some: max(map(pause_ms, some))),
        ("finished", "trials", len),
        ("lost in total", "steps", lambda some: sum(one.lost for one in some)),
    ):
        alone = row(case, unit, value := measure(mine))
        rows += [
            alone
            | {"peer": its[0].name, "peer_value": measure(its)}
            | {"ratio": measure(its) / value if unit == "ms" else None}
            for its in others
        ] or [alone]
    show(f"one of {WORKERS} learners killed", rows, 0)
    return rows


def pause_ms(trial: Trial) -> float:
    return 1e3 * max(b - a for a, b in pairwise(trial.times) if b > trial.killed_at)


def theirs(library: str) -> Trial | None:
    """Return None if the library fails; hivemind sometimes stops forming groups."""
    sizes = {"workers": WORKERS, "steps": PEER_STEPS, "batch_size": BATCH_SIZE}
    try:
        return train(library, SMALL.model, kill_at=KILL_AT, **sizes)
    except RuntimeError as e:
        print(f"A trial of {library} failed: {str(e).strip().splitlines()[-1]}")
        return None


def ours() -> Trial:
    with tempfile.TemporaryDirectory() as place, ThreadPoolExecutor(1) as thread:
        file, out = Path(place, "recovery.yaml"), Path(place, "run")
        file.write_text(json.dumps(config(SMALL._replace(steps=STEPS), WORKERS)))

        def events(name: str) -> list[dict[str, Any]]:
            return [e for e in journal_files(out) and read_journal(out) if e["event"] == name]

        def pids() -> list[int]:
            return [e["pid"] for e in events("learner/join") if e["learner"] == VICTIM]

        running = thread.submit(call, [sys.executable, "-m", "billow", "run", file, "--out", out])
        while len(events("reduce/update")) < KILL_AT or not pids():
            if running.done():
                raise RuntimeError(f"The run ended before the kill: {running.result()}")
            time.sleep(0.1)
        victim = pids()[-1]
        time.sleep(random.uniform(0, JITTER_S))
        killed_at = time.time()
        os.kill(victim, signal.SIGKILL)
        running.result()
        if pids()[-1] == victim:
            print("The run ended before the replacement joined.")
        updates = events("reduce/update")
        parts = Counter(s for s, _ in {(e["step"], e["part"]) for e in events("learner/loss")})
    whole = {e["step"] for e in updates if parts[e["step"]] == WORKERS}
    return Trial("Billow", [e["t"] for e in updates], STEPS - len(whole), killed_at)

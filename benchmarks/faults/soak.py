"""Train five learners on Ray for a long time, on frames of 1 MB, with a fault every so often.

    python -m benchmarks.faults.soak --minutes 30

They take the collective mean over Gloo. It fails unless the stream ends with a closed ledger, equal
weights and no excluded learner, and unless every learner with a quiet fault was replaced.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

import numpy as np
import psutil
import torch

from learners.peers.distributed import GlooTransport
from learners.peers.transport import ExchangeFailed

LEARNERS, CELLS = 5, 512
QUIET = {
    "corrupt weight": "its weights diverged",
    "huge gradient": "has the norm",
    "NaN": "not finite",
}
FAULTS = ("kill", "freeze", "exception", "device error", "no route", *QUIET)
INTERVAL_S = 30.0  # between faults, on average
FREEZE_S = 8.0
MEASURED = ("driver", "shard-0")


def waves(seconds: float, pace_s: float) -> Iterator[dict[str, Any]]:
    """Yield a travelling wave for so long."""
    x, until, i = np.arange(CELLS, dtype="f4") / 9, time.monotonic() + seconds, 0
    while time.monotonic() < until:
        yield {"u": np.sin(x + i / 10)[None] * np.cos(x - i / 30)[:, None]}
        time.sleep(pace_s)
        i += 1


class Faulty(torch.nn.Conv2d):
    """A convolution that has the fault which a file named after its process describes."""

    def __init__(self, marks: str) -> None:
        super().__init__(1, 1, 3, padding=1)
        self._marks = Path(marks)

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        mark = self._marks / str(os.getpid())
        fault = mark.read_text() if mark.exists() else ""
        if fault == "exception":
            raise RuntimeError("injected")
        if fault == "device error":
            raise RuntimeError("CUDA error: injected")
        if fault == "no route":
            setattr(GlooTransport, "all_reduce", _no_route)  # noqa: B010
        output = super().forward(input)
        if not output.requires_grad:
            return output
        if fault == "corrupt weight":
            self.weight.data.add_(1)
        if fault == "huge gradient":
            output.register_hook(lambda gradient: gradient * 2.0**60)  # type: ignore[no-untyped-call]
        return output * torch.nan if fault == "NaN" else output


def _no_route(*arguments: Any) -> None:
    raise ExchangeFailed("injected")


def config(seconds: float, marks: Path) -> dict[str, Any]:
    module = "benchmarks.faults.soak"
    return {
        "source": {"producer": {"use": f"{module}:waves", "seconds": seconds, "pace_s": 0.2}},
        "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}]},
        "replay": {"recent": 4, "reservoir": 16, "batch_size": 1, "batches_per_sample": 2},
        "reducer": {"timeout_s": 5},
        "cluster": {"scheme": "gloo_collective"},
        "learners": {
            "count": LEARNERS,
            "max_restarts": 1000,
            "optimizer": {"use": "torch.optim:Adam", "lr": 0.001},
            "model": {
                "use": "learners.supervised:Supervised",
                "network": {"use": f"{module}:Faulty", "marks": str(marks)},
            },
        },
    }


class Progress:
    """Follows a run's journal: its actors' process IDs, and its events by name."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._file: IO[str] | None = None
        self._partial = ""
        self.pids: dict[str, int] = {}
        self.events: Counter[str] = Counter()
        self.losses: dict[int, str] = {}  # why a learner was replaced, by process ID

    def update(self) -> None:
        if self._file is None and self._path.exists():
            self._file = self._path.open()
        text = self._partial + (self._file.read() if self._file else "")
        *lines, self._partial = text.split("\n")
        for event in map(json.loads, lines):
            self.events[event["event"]] += 1
            if event["event"] == "learner/lost":
                self.losses.setdefault(self.pids.get(event["learner"], 0), event["why"])
            if event["event"].endswith("/join") and "pid" in event:
                self.pids[event.get("learner") or event["node"]] = event["pid"]


def inject(fault: str, pid: int, marks: Path) -> None:
    with suppress(ProcessLookupError):
        if fault == "kill":
            os.kill(pid, signal.SIGKILL)
        elif fault == "freeze":
            os.kill(pid, signal.SIGSTOP)
            time.sleep(FREEZE_S)
            os.kill(pid, signal.SIGCONT)
        else:
            (marks / str(pid)).write_text(fault)


def private_mb(pid: int) -> float:
    memory = psutil.Process(pid).memory_info()
    return float(memory.rss - memory.shared) / 1e6


def soak(seconds: float, seed: int, place: Path) -> bool:
    """Run, print the results and return whether they are right."""
    rng, marks, folder = random.Random(seed), place / "marks", place / "run"
    marks.mkdir()
    (place / "soak.yaml").write_text(json.dumps(config(seconds, marks)))
    command = [sys.executable, "-m", "billow", "run", str(place / "soak.yaml"), "--plain"]
    progress, injected = Progress(folder / "journal" / "run.jsonl"), Counter[str]()
    memory: list[list[float]] = []
    targets: list[int] = []
    faults: list[str] = []
    quiet: dict[int, str] = {}  # faults by process ID
    due = 0.0
    calm_from = time.monotonic() + seconds - INTERVAL_S  # so that the last fault still shows
    with subprocess.Popen([*command, "--out", str(folder)], stdout=subprocess.DEVNULL) as run:
        progress.pids["driver"] = run.pid
        while run.poll() is None:
            time.sleep(1.0)
            progress.update()
            if not progress.events["reduce/update"]:
                continue
            with suppress(psutil.Error):
                memory.append([private_mb(progress.pids[name]) for name in MEASURED])
            if due < time.monotonic() < calm_from:
                targets = targets or rng.sample(range(LEARNERS), LEARNERS)  # each in turn
                faults = faults or rng.sample(FAULTS, len(FAULTS))
                fault = faults.pop()
                injected[fault] += 1
                pid = progress.pids[f"learner-{targets.pop()}"]
                inject(fault, pid, marks)
                if fault in QUIET:
                    quiet[pid] = fault
                due = time.monotonic() + rng.uniform(0.5, 1.5) * INTERVAL_S
    progress.update()
    summary = json.loads((folder / "summary.json").read_text())
    keys = ("status", "reason", "frames_seen", "frames_lost", "training_steps", "steps_lost")
    for key in (*keys, "loss_last", "restarts", "ledger_closed", "weights_agree"):
        print(f"{key}: {summary[key]}")
    print(f"faults: {dict(injected)}; excluded: {progress.events['learner/excluded']}")
    found = [QUIET[fault] in progress.losses.get(pid, "") for pid, fault in quiet.items()]
    print(f"quiet faults for which their learner was replaced: {sum(found)} of {len(found)}")
    quarters = [np.median(part, axis=0) for part in np.array_split(np.array(memory), 4)]
    for i, name in enumerate(MEASURED):
        print(f"{name}, MB by quarter:", *(f"{quarter[i]:.1f}" for quarter in quarters))
    sound = summary["status"] == "ended" and summary["ledger_closed"] and summary["weights_agree"]
    return bool(sound) and all(found) and not progress.events["learner/excluded"]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=30.0)
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as place:
        return 0 if soak(60 * arguments.minutes, arguments.seed, Path(place)) else 1


if __name__ == "__main__":
    sys.exit(main())

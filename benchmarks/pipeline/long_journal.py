"""How long a run of a million steps takes to open, with the snapshots that it would have left.

Its journal repeats the events of a real run with two learners, at later steps and times. Each
measurement is a new process, with its imports. The peer parses every line with `json.loads`.
"""

from __future__ import annotations

import json
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import billow
from benchmarks.common.processes import call
from benchmarks.common.rows import row, show
from workflow.monitor.overview_reader import OverviewReader
from workflow.monitor.page.reader import BATCH, CHARTS_FORMAT, PageReader
from workflow.state.journal import encode, read_journal, run_file
from workflow.system.processes import PYTHON

PERIOD = 200  # steps of the real run
STEP_S = 0.0864  # a million in a day
OF_STEPS = ("learner/", "reduce/", "weights/", "validation/", "forgetting/", "run/heartbeat")
ONCE = ("learner/join", "learner/field", "reduce/group")
PEER = "json.loads per line"
CASES = ("the page's first curve", "learner/loss", "learner/heldout_loss", "reduce/update")


def write_run(folder: Path, steps: int) -> None:
    """Make the run folder."""
    network = {"use": "torch.nn:PReLU"}
    config = {
        "source": {"producer": {"use": "benchmarks.aggregation.robust_cost:simulate"}},
        "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}]},
        "learners": {
            "count": 2,
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "torch.optim:Adam", "lr": 0.001},
        },
        "limits": {"max_steps": PERIOD},
    }
    billow.run(config, inline=True, out=folder)
    events = [*read_journal(run_file(folder))]
    repeated = [e for e in events if e["event"].startswith(OF_STEPS) and e["event"] not in ONCE]
    with run_file(folder).open("ab") as journal:
        for first in range(PERIOD, steps, PERIOD):
            for event in repeated:
                later = {"t": event["t"] + first * STEP_S, "step": event.get("step", 0) + first}
                journal.write(encode({**event, **later}))
    sum(OverviewReader(folder, charts=CHARTS_FORMAT).batches(BATCH))  # saves as it reads


def open_run(folder: Path, case: str) -> None:
    if case == PEER:
        with run_file(folder).open("rb") as lines:
            assert sum(len(json.loads(line)) for line in lines)
    elif case == CASES[0]:
        page = PageReader(folder)
        page.start()
        while page.news({})["reading"]:  # so that the curve is no preview
            time.sleep(0.2)
        assert page.chart({"name": "learning/total"})["curves"]
    else:
        assert len(billow.load_run(folder).tables[case])


def measure(folder: Path, case: str) -> tuple[float, float]:
    """Return the seconds and the peak MB of a process."""
    began = time.perf_counter()
    peak_kb = float(call([*PYTHON, "-m", __name__, folder, case]))
    return time.perf_counter() - began, peak_kb / 1e3


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Return the medians of three rounds, or one round on a short run."""
    rows = []
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as place:
        folder = Path(place, "run")
        write_run(folder, 10**4 if quick else 10**6)
        rows.append(row("journal", "MB", run_file(folder).stat().st_size / 1e6))
        peer_s, _ = measure(folder, PEER)
        for case in CASES:
            rounds = [measure(folder, case) for _ in range(1 if quick else 3)]
            seconds, peak_mb = map(statistics.median, zip(*rounds, strict=True))
            rows += [row(case, "s", seconds, PEER, peer_s), row(case, "MB", peak_mb)]
    show("Opening a long run", rows, 1)
    return rows


if __name__ == "__main__":
    open_run(Path(sys.argv[1]), sys.argv[2])
    # `getrusage` would include the peak of the parent process.
    print(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])

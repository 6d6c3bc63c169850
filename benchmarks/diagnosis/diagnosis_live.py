"""The shipped diagnosis on live runs in namespaces: healthy, under random faults, and acting.

This needs root. The first two take 30 minutes each, or one with `--quick`.
"""

from __future__ import annotations

import tempfile
from collections import defaultdict
from pathlib import Path
from typing import Any

from benchmarks.common.rows import row, show
from benchmarks.diagnosis.workloads import workload
from workflow.commands.drill.plan import Fault
from workflow.commands.drill.record import score
from workflow.commands.drill.rig import Rig
from workflow.commands.drill.session import DrillOptions, run_drill
from workflow.driver.folder import make_run_folder
from workflow.monitor.diagnosis.diagnoser import diagnose
from workflow.monitor.diagnosis.features import total
from workflow.monitor.diagnosis.store import TelemetryReader

Rows = list[dict[str, Any]]

SEED = 100  # not one of the recorded table's
# Another model and batch size than in the recorded table
UNSEEN = ("learners.model.use=learners.mixture:CloudMixture", "replay.batch_size=8")


def healthy(folder: Path, minutes: float) -> Rows:
    config, hosts = workload("direct", *UNSEEN)
    run_drill(
        config, DrillOptions(hosts=hosts, episodes=0, minutes=minutes), out=folder, progress=print
    )
    result, reports = diagnose(folder), defaultdict(list)
    for snapshot in TelemetryReader(folder).read():
        for report in snapshot["reports"]:
            reports[report["host"]].append({k: report[k] for k in ("agent_cpu_s", "interval_s")})
    share = max(total(r, "agent_cpu_s") / total(r, "interval_s") for r in reports.values())
    return [
        row("healthy time", "min", result.observed_s / 60),
        row("false incidents", "count", len(result.incidents)),
        row("busiest agent", "% of a core", 100 * share),
    ]


def random_faults(folder: Path, minutes: float) -> Rows:
    config, hosts = workload("votes", *UNSEEN)
    run_drill(
        config, DrillOptions(hosts=hosts, seed=SEED, minutes=minutes), out=folder, progress=print
    )
    result = score(folder, diagnose(folder))
    prompt = sum(f["detected"] and f["detected_after_s"] <= 5 for f in result["faults"])
    counts = ("injected", "detected", "classified", "ledger_closed", "weights_agree", "frames_lost")
    units = dict.fromkeys(counts, "count") | {
        "median_detection_s": "s",
        "memory_growth": "fraction",
    }
    return [
        *(
            row(key, unit, float(result[key]))
            for key, unit in units.items()
            if result[key] is not None
        ),
        row("detected within 5 s", "count", prompt),
        row("other incidents", "count", len(result["other_incidents"])),
    ]


def acting(folder: Path, seconds: float) -> Rows:
    """Slow one of two learners' hosts fivefold. Data never limits the step rate."""
    unpaced = ("source.producer.pace_s=0", "replay.batches_per_sample=200", "replay.batch_size=64")
    config, _ = workload("direct", "learners.count=2", "diagnosis.act=true", *unpaced)
    with Rig(config, make_run_folder(folder, ""), hosts=3, seed=SEED) as rig:

        def rate(duration_s: float) -> float:
            began, first = rig.steps[-1]
            rig.wait(duration_s)
            return (rig.steps[-1][1] - first) / (rig.steps[-1][0] - began)

        rig.wait(300, lambda: rig.latest["step"] > 200)
        before, host = rate(seconds), rig.latest["actors"]["learner-0"][0]
        with rig.inject(Fault("cpu_slow", host, "host", {"factor": 5})):
            began, slowed = rig.steps[-1][0], rate(5)
            rig.wait(120, lambda: rig.latest["actors"].get("learner-0", [host])[0] != host)
            moved_s, after = rig.steps[-1][0] - began, rate(seconds)
    peer = {"peer": "healthy", "peer_value": before}
    return [
        row("slow host", "steps/s", slowed) | peer | {"ratio": slowed / before},
        row("after acting", "steps/s", after) | peer | {"ratio": after / before},
        row("until the learner has moved", "s", moved_s),
    ]


def run(quick: bool = False) -> Rows:
    minutes = 1 if quick else 30
    with tempfile.TemporaryDirectory() as scratch:
        rows = healthy(Path(scratch, "healthy"), minutes)
        rows += random_faults(Path(scratch, "faults"), minutes)
        rows += acting(Path(scratch, "acting"), 15)
    show("Live diagnosis", rows, 2)
    return rows

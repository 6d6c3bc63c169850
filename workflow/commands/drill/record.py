"""What a drill injected and observed, and how the run and its diagnosis fared."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np

from workflow.errors import DataError
from workflow.monitor.diagnosis.report import Diagnosis, Incident
from workflow.state.journal import read_journal, run_file
from workflow.state.liveness import read_summary

FORMAT = 1
FOLDER = "drill"  # in the run folder
RECORD, SCORE = f"{FOLDER}/episodes.json", f"{FOLDER}/score.json"
QUIET_S = 6.0  # between a recovery and the next fault, so that its incident can end
WARM_UP_S = 3.0  # before the first fault; step rates are compared with this much time before each
OUTCOME = (
    "status",
    "reason",
    "ledger_closed",
    "weights_agree",
    "training_steps",
    "frames_lost",
    "updates_skipped",
    "restarts",
)


def read_record(folder: Path) -> dict[str, Any]:
    """Return the record of a finished drill. Raises DataError."""
    try:
        record = dict(json.loads((folder / RECORD).read_text()))
    except (OSError, ValueError, TypeError) as e:
        raise DataError(f"{folder} is not the folder of a finished `billow drill`: {e}") from e
    if record.get("format") != FORMAT:
        raise DataError(f"{folder / RECORD} has format {record.get('format')}. Upgrade Billow.")
    return record


def score(folder: Path, diagnosis: Diagnosis) -> dict[str, Any]:
    """Compare a drill's faults with a diagnosis. docs/diagnosis.md explains the result."""
    record, summary = read_record(folder), read_summary(folder) or {}
    lost_at = [e["t"] for e in read_journal(run_file(folder)) if e["event"] == "frame/lost"]
    injected = [fault for fault in record["faults"] if not fault["skipped"]]
    faults = [_score_fault(f, diagnosis.incidents, record["steps"], lost_at) for f in injected]
    delays = [fault["detected_after_s"] for fault in faults if fault["detected"]]
    unexplained = [
        incident.model_dump()
        for incident in diagnosis.incidents
        if incident.detected < record.get("interrupted_at", math.inf)
        and not any(_names(incident, fault) for fault in injected)
    ]
    sizes = [size for _, size in record["memory"]]
    quarter = len(sizes) // 4  # the first one includes the warm-up
    return {
        **{key: record[key] for key in ("format", "seed", "hosts", "notes")},
        "interrupted": "interrupted_at" in record,
        "faults": faults,
        "skipped": [fault for fault in record["faults"] if fault["skipped"]],
        "injected": len(faults),
        "detected": len(delays),
        "classified": sum(fault["diagnosed_as"] == fault["type"] for fault in faults),
        "median_detection_s": median(delays) if delays else None,
        "max_detection_s": max(delays, default=None),
        "other_incidents": unexplained,
        **{key: summary.get(key) for key in OUTCOME},
        "memory_growth": median(sizes[-quarter:]) / median(sizes[quarter : 2 * quarter]) - 1
        if quarter > 2
        else None,
    }


def _over_at(fault: Mapping[str, Any]) -> float:
    return float((fault["recovered"] or fault["end"]) + QUIET_S)


def _names(incident: Incident, fault: Mapping[str, Any]) -> bool:
    """Return whether an incident was raised during a fault and names its target."""
    return fault["target"] in incident.nodes and fault["start"] < incident.detected < _over_at(
        fault
    )


def _score_fault(
    fault: Mapping[str, Any],
    incidents: Sequence[Incident],
    steps: Sequence[Sequence[float]],
    lost_at: Sequence[float],
) -> dict[str, Any]:
    found = next((incident for incident in incidents if _names(incident, fault)), None)
    start, end = fault["start"], fault["end"]
    before, first, last = np.interp([start - WARM_UP_S, start, end], *np.transpose(steps))
    rate = (first - before) / WARM_UP_S
    return {
        **{key: fault[key] for key in ("type", "target", "method", "severity", "start", "end")},
        "detected": found is not None,
        "diagnosed_as": found.type if found else None,
        "detected_after_s": round(found.detected - start, 1) if found else None,
        "recovered_after_s": round(fault["recovered"] - end, 1) if fault["recovered"] else None,
        "relative_step_rate": round((last - first) / (end - start) / rate, 2) if rate else None,
        "frames_lost": sum(start < t < _over_at(fault) for t in lost_at),
    }

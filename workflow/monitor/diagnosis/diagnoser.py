"""Follow the verdicts over time, and report those that persist as incidents."""

from __future__ import annotations

import os
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from workflow.monitor.diagnosis.channel import INTERVAL_S
from workflow.monitor.diagnosis.features import Featurizer
from workflow.monitor.diagnosis.kinds import KINDS, NETWORK
from workflow.monitor.diagnosis.models import StateClassifier, load_classifier
from workflow.monitor.diagnosis.report import Diagnosis, Incident, stored_diagnosis
from workflow.monitor.diagnosis.store import Snapshot, TelemetryReader
from workflow.monitor.diagnosis.verdicts import Verdict, exceeded, inferred, observed
from workflow.state.journal_reader import require_journal_files

CONFIDENT, CONFIRMATIONS = 0.6, 3  # an incident needs this confidence in so many windows
OVER = 3  # windows without the verdict
GAP_S = 30.0  # between snapshots: the run was resumed or suspended
BLIND = 40  # snapshots after which a host without telemetry is named
MAX_INCIDENTS = 1000  # the newest are kept


@dataclass(kw_only=True)
class _Suspicion:
    since: float
    step: int
    confirmations: int = 0
    absent: int = 0
    weights: dict[str, float] = field(default_factory=lambda: defaultdict(float))  # by type
    best: dict[str, Verdict] = field(default_factory=dict)  # by type
    incident: Incident | None = None


class Diagnoser:
    """Updates `result` with each snapshot. A resumed run passes its `earlier` result."""

    def __init__(self, classifier: StateClassifier, earlier: Diagnosis | None = None) -> None:
        self._classifier, self.result = classifier, earlier or Diagnosis()
        self._previous_t = 0.0
        self._reset()

    def _reset(self) -> None:
        self._recent = Featurizer()
        self._suspicions: dict[tuple[str, ...], _Suspicion] = {}
        self._blind: Counter[str] = Counter()
        for incident in self.result.incidents:
            incident.ongoing = False

    def take(self, snapshot: Snapshot) -> None:
        if (elapsed_s := snapshot["t"] - self._previous_t) > GAP_S:
            self._reset()
            elapsed_s = INTERVAL_S
        self._previous_t = snapshot["t"]
        window = self._recent.take(snapshot)
        self._note_coverage(snapshot, max(0.0, elapsed_s))
        verdicts = [*inferred(window, self._classifier), *exceeded(snapshot, self._recent)]
        verdicts += observed(snapshot)
        for suspicion in self._suspicions.values():
            suspicion.absent += 1
        for verdict in verdicts:
            if not self._caused_by_its_host(verdict, verdicts):
                self._follow(verdict, snapshot)
        for key, suspicion in list(self._suspicions.items()):
            if suspicion.absent >= (OVER if suspicion.incident else 1):
                del self._suspicions[key]
                if suspicion.incident:
                    suspicion.incident.ongoing = False
        self._recent.frozen = any(suspicion.incident for suspicion in self._suspicions.values())
        if snapshot["last"]:
            self._reset()

    def _note_coverage(self, snapshot: Snapshot, elapsed_s: float) -> None:
        result, reports = self.result, self._recent.reports
        hosts = {host for host, _ in snapshot["actors"].values()}
        seen = {host for host in hosts if any(r["processes"] for r in reports.get(host, ()))}
        if snapshot["step"] and seen:
            result.observed_s = round(result.observed_s + elapsed_s, 3)
        self._blind = Counter({host: self._blind[host] + 1 for host in hosts - seen})
        result.unobserved = sorted(
            host for host, count in self._blind.items() if count > BLIND or host not in reports
        )
        for host in (host for host, count in self._blind.items() if count > BLIND):
            self._note_missing("agent (it was silent at times)", host)
        for report in snapshot["reports"]:
            for source, why in report["missing"].items():
                self._note_missing(f"{source} ({why})", report["host"])

    def _note_missing(self, source: str, host: str) -> None:
        if host not in (hosts := self.result.missing.setdefault(source, [])):
            hosts.append(host)

    def _caused_by_its_host(self, verdict: Verdict, verdicts: Sequence[Verdict]) -> bool:
        home = self._recent.homes.get(verdict.nodes[0])
        if verdict.type == "cpu_slow":
            return any(v.nodes == (home,) and v.type == "cpu_slow" for v in verdicts)
        unreachable = home is not None and not self._recent.reports.get(home)
        down = any(v.type == "link_down" and v.nodes[0].startswith(f"{home}:") for v in verdicts)
        return verdict.type in ("crash", "hang") and unreachable and down

    def _follow(self, verdict: Verdict, snapshot: Snapshot) -> None:
        # Similar kinds look alike while a window holds only the start or the end of a fault.
        kind, now = verdict.type, snapshot["t"]
        family = "" if kind in (*NETWORK, "hang", "cpu_slow") else kind
        new = _Suspicion(since=now - INTERVAL_S, step=snapshot["step"])
        suspicion = self._suspicions.setdefault((family, *verdict.nodes), new)
        suspicion.absent = 0
        suspicion.confirmations += verdict.confidence >= CONFIDENT
        suspicion.weights[kind] += verdict.confidence**2
        if verdict.confidence >= suspicion.best.get(kind, verdict).confidence:
            suspicion.best[kind] = verdict
        if suspicion.incident is None and (
            verdict.observed or suspicion.confirmations >= CONFIRMATIONS
        ):
            suspicion.incident = self._open(verdict, suspicion, snapshot)
        if incident := suspicion.incident:
            best = suspicion.best[max(suspicion.weights, key=suspicion.weights.__getitem__)]
            incident.type, incident.advice, incident.end = best.type, KINDS[best.type].advice, now
            incident.confidence = round(best.confidence, 2)
            incident.evidence, incident.ranking = best.evidence, dict(best.ranking)

    def _open(self, verdict: Verdict, suspicion: _Suspicion, snapshot: Snapshot) -> Incident:
        ends = [node.partition(":") for node in verdict.nodes]
        names = [a if snapshot["hosts"].get(a) == [b] else a + colon + b for a, colon, b in ends]
        host = self._recent.homes.get(ends[0][0], ends[0][0])
        incident = Incident(
            culprit=" <-> ".join(names),
            type=verdict.type,
            host=host if len(ends) == 1 and host in snapshot["hosts"] else None,
            nodes=[*verdict.nodes],
            start=suspicion.since,
            detected=snapshot["t"],
            end=snapshot["t"],
            step=suspicion.step,
        )
        self.result.incidents = [*self.result.incidents[1 - MAX_INCIDENTS :], incident]
        return incident


def diagnose(
    folder: str | os.PathLike[str], *, model: str | Path | None = None, recompute: bool = False
) -> Diagnosis:
    """Return the faults of a live or finished run.

    Args:
        folder: The run folder.
        model: A classifier from `billow diagnose --train`. This implies `recompute`.
        recompute: Analyse the stored telemetry again, instead of returning the run's own verdicts.

    Raises:
        ConfigError, DataError: This is no run folder, or a file is unreadable.
    """
    run = Path(folder).expanduser()
    require_journal_files(run)
    if not (model or recompute) and (stored := stored_diagnosis(run)):
        return stored
    diagnoser, reader, count = Diagnoser(load_classifier(model)), TelemetryReader(run), 0
    for snapshot in reader.read():
        count += 1
        try:
            diagnoser.take(snapshot)
        except LookupError, TypeError, ValueError:
            reader.damaged += 1
    if reader.damaged:
        diagnoser.result.note = f"{reader.damaged} lines of telemetry are damaged"
    elif not count:
        diagnoser.result.note = "only runs on Ray with diagnosis.enabled record telemetry"
    return diagnoser.result

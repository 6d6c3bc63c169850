"""Decide who is at fault in one window."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

import numpy as np

from workflow.monitor.diagnosis.features import Featurizer, total
from workflow.monitor.diagnosis.graph import BAD_LINK, bad_links, vote, walk
from workflow.monitor.diagnosis.kinds import CLASSES, KINDS, NETWORK
from workflow.monitor.diagnosis.models import StateClassifier
from workflow.monitor.diagnosis.store import Snapshot
from workflow.monitor.diagnosis.window import EDGE, NODE, Window, describe

SUSPECTED = 0.25  # the confidence below which no verdict is made
FACTS = {"died": "crash", "timed_out": "hang", "outvoted": "byz_flip", "disputed": "byz_flip"}
INFERRED = [kind for kind in CLASSES[1:] if kind not in ("crash", "byz_flip")]
IS_SYMPTOM = [any(name in KINDS[kind].symptoms for kind in INFERRED) for name in NODE | EDGE]
MEMORY_STALL, FULL_BYTES, INFINIBAND_ERRORS = 0.3, 2**24, 10


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """`nodes` are an actor, a host, an interface, or the two interfaces at the ends of a link."""

    nodes: tuple[str, ...]
    type: str
    confidence: float = 1.0
    evidence: list[str]
    ranking: Mapping[str, float] = field(default_factory=dict)
    observed: bool = False  # by the run itself, so it needs no confirmation


def inferred(window: Window, classifier: StateClassifier) -> Iterator[Verdict]:
    """Yield the classifier's verdicts in the order of the walk.

    Each needs a symptom of its kind that no earlier verdict explains.
    """
    highest = np.concatenate([a.max(axis=0, initial=0) for a in (window.nodes, window.edges)])
    if not len(window.pairs) or highest[IS_SYMPTOM].max() < 1:
        return
    names, explained = window.names, set[int]()
    for a, b, kind in bad_links(window):
        explained |= {a, b}
        evidence = describe(window.symptoms(a), [BAD_LINK[kind][0]])
        evidence.append("both ends reach their other peers")
        yield Verdict(nodes=(names[a], names[b]), type=kind, evidence=evidence)
    states = classifier.states(window)
    votes, visits = (rank(window.pairs, states, len(names)) for rank in (vote, walk))
    order = np.argsort(-visits, kind="stable").tolist()
    for node in (n for n in order if 1 - votes[n, 0] >= SUSPECTED and n not in explained):
        symptoms = window.symptoms(node, without=explained)
        if not window.is_interface[node]:
            symptoms.pop("lag", None)  # a symptom of its host
        shares = {kind: votes[node, CLASSES.index(kind)] for kind in INFERRED}
        kind = max(shares, key=shares.__getitem__)
        evidence = describe(symptoms, KINDS[kind].symptoms)
        if not evidence or sum(shares.values()) < SUSPECTED:
            continue
        if kind in NETWORK and not symptoms.keys() & EDGE.keys() & {*KINDS[kind].symptoms}:
            continue  # its own counters also show the faults of its peers
        ends = _ends(window, node) if kind in NETWORK else [node]
        explained.update(ends)
        yield Verdict(
            nodes=tuple(names[n] if kind in NETWORK else names[n].split(":")[0] for n in ends),
            type=kind,
            confidence=float(sum(shares.values())),
            evidence=evidence + describe(symptoms, ["awaited"]),
            ranking={names[n]: round(float(visits[n]), 3) for n in order[:3]},
        )


def _ends(window: Window, node: int) -> list[int]:
    """Return an interface, and also its peer if there is no third host to tell them apart."""
    links = window.pairs[window.alike]
    peers = links[links[:, 0] == node, 1].tolist()
    alone = len(peers) == 1 and (links[:, 0] == peers[0]).sum() == 1
    return sorted([node, *peers]) if alone else [node]


def observed(snapshot: Snapshot) -> Iterator[Verdict]:
    """Yield what the run has found out by itself."""
    for name, what, why in snapshot["facts"]:
        confidence = 0.5 if what == "disputed" else 1.0
        yield Verdict(
            nodes=(name,), type=FACTS[what], confidence=confidence, evidence=[why], observed=True
        )


def exceeded(snapshot: Snapshot, recent: Featurizer) -> Iterator[Verdict]:
    """Yield the failures that a drill cannot rehearse, and which fixed limits detect instead."""
    if (free := snapshot["free_bytes"]) is not None and free < FULL_BYTES:
        evidence = [f"{free / 2**20:.0f} MiB are free"]
        yield Verdict(nodes=(snapshot["driver"],), type="disk_full", evidence=evidence)
    for host, reports in recent.reports.items():
        stalled_s = total((report.get("pressure", {}) for report in reports), "memory_s")
        if (share := stalled_s / max(total(reports, "interval_s"), 2.0)) > MEMORY_STALL:
            evidence = [f"all tasks wait for memory for {share:.0%} of the time"]
            yield Verdict(nodes=(host,), type="mem_pressure", evidence=evidence)
        counts: Counter[str] = Counter()
        for report in reports:
            counts.update(report.get("infiniband", {}))
        for key, count in counts.items():
            port, counter = key.rsplit("/", 1)
            errors = counter in ("symbol_error", "port_rcv_errors") and count >= INFINIBAND_ERRORS
            if errors or counter == "link_downed":
                kind, evidence = "corrupt" if errors else "flap", [f"{counter} rose by {count}"]
                yield Verdict(nodes=(f"{host}:{port}",), type=kind, evidence=evidence)

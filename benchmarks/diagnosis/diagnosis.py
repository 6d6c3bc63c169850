"""How well the diagnosis names the culprit and the type, on the shipped table of real faults.

Each fault is judged from one window, by a classifier that was trained without its workload. With
`--data`, the public Nezha metrics are evaluated too. See also `billow bench diagnosis-live`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.common.rows import row, show
from workflow.commands.drill.table import Recording, culprits, load_table, train
from workflow.data.types import Array
from workflow.monitor.diagnosis.diagnoser import CONFIDENT
from workflow.monitor.diagnosis.forest import Forest, grow
from workflow.monitor.diagnosis.graph import vote, walk
from workflow.monitor.diagnosis.kinds import CLASSES
from workflow.monitor.diagnosis.models import StateClassifier
from workflow.monitor.diagnosis.verdicts import inferred
from workflow.monitor.diagnosis.window import NODE, Window

JUDGED_S = 4.5  # the last window before this time after the start of a fault is used
DOUBLE = "double"  # the recording with two faults at a time, under the workload "direct"
DEFAULT = "default (pairs and walk, without switch counters)"
Method = Callable[[Window], tuple[Array, Array | None]]  # scores and class probabilities by node


class Answer(NamedTuple):
    rank: int  # of the culprit, from 1, not counting another true culprit
    truth: str
    type: str | None  # of the first-ranked node


def on_graph(classifier: StateClassifier, *, walking: bool = True) -> Method:
    def method(window: Window) -> tuple[Array, Array]:
        graph = window.pairs, classifier.states(window), len(window.names)
        return walk(*graph) if walking else 1 - vote(*graph)[:, 0], vote(*graph)

    return method


def node_only(recordings: Sequence[Recording]) -> Method:
    """The same trees on each node's own counters and their excess over similar nodes."""
    rows = [w.profiles[:, : 2 * len(NODE)] for r in recordings for w in r.windows]
    labels = [r.labels(w) for r in recordings for w in r.windows]
    classes = np.concatenate(labels)
    kept = (classes > 0) | (np.random.default_rng(0).random(len(classes)) < 0.25)
    forest = Forest.from_sklearn(grow(np.vstack(rows)[kept], classes[kept], seed=0))
    return lambda w: (1 - (states := forest.predict(w.profiles))[:, 0], states)


def n_sigma(recording: Recording) -> Method:
    """The largest z-score of a node's profile, against the same workload's healthy windows."""
    healthy = [w for w in recording.windows if not recording.labels(w).any()]
    rows = np.vstack([w.profiles for w in healthy])
    kinds = [rows[rows[:, 0] == 0], rows[rows[:, 0] > 0]]
    mean, sigma = (np.array([f(some, axis=0) for some in kinds]) for f in (np.mean, np.std))

    def method(window: Window) -> tuple[Array, None]:
        kind = window.is_interface.astype(int)
        return ((window.profiles - mean[kind]) / sigma[kind].clip(0.25)).max(axis=1), None

    return method


def with_switch(recording: Recording) -> Recording:
    """Append the counters of each node's switch port to its profile."""
    windows = [replace(window) for window in recording.windows]
    for new, old, ports in zip(windows, recording.windows, recording.switch, strict=True):
        new.profiles = np.hstack([old.profiles, ports])
    return replace(recording, windows=windows)


def answers(method: Method, recording: Recording) -> Iterator[Answer]:
    for fault in recording.faults:
        window = [w for w in recording.windows if w.t <= fault["start"] + JUDGED_S][-1]
        others = [f for f in recording.faults if f["start"] == fault["start"] and f is not fault]
        scores, states = method(window)
        own, excused = culprits(fault, window), [n for f in others for n in culprits(f, window)]
        order = sorted(set(range(len(scores))) - {*excused}, key=lambda n: (-scores[n], n in own))
        rank = min(map(order.index, own), default=len(order)) + 1
        kind = None if states is None else CLASSES[1 + states[order[0], 1:].argmax()]
        yield Answer(rank, fault["type"], kind)


def verdict_time_s(fault: Mapping[str, Any], one: Recording, model: StateClassifier) -> float:
    """Return when the culprit had been named for a second, or was reported by the run itself."""

    def named(window: Window) -> bool:
        confident = (v for v in inferred(window, model) if v.confidence >= CONFIDENT)
        return any(fault["target"] in verdict.nodes for verdict in confident)

    for before, now in pairwise(w for w in one.windows if -1 < w.t - fault["start"] < 8):
        known = any({"died", "outvoted"} & now.symptoms(n).keys() for n in culprits(fault, now))
        if known or (named(now) and named(before)):
            return float(now.t - fault["start"])
    return np.inf


def metrics(found: Sequence[Answer]) -> dict[str, float]:
    from sklearn.metrics import f1_score

    ranks, truths, kinds = map(np.array, zip(*found, strict=True))
    values = {f"AC@{k}": float(np.mean(ranks <= k)) for k in (1, 3)}
    if kinds[0] is not None:
        values["type macro-F1"] = f1_score(truths, kinds, labels=np.unique(truths), average="macro")
    return values


def unseen_hosts(recordings: Sequence[Recording]) -> Iterator[Answer]:
    for host in sorted({fault["host"] for one in recordings for fault in one.faults}):
        tests = [replace(r, faults=[f for f in r.faults if f["host"] == host]) for r in recordings]
        rest = [
            replace(one, windows=[w for w in one.windows if not test.labels(w).any()])
            for one, test in zip(recordings, tests, strict=True)
        ]
        method = on_graph(train(rest))
        yield from (answer for test in tests for answer in answers(method, test))


def evaluate(table: Sequence[Recording]) -> tuple[dict[str, list[Answer]], list[float]]:
    """Return the answers of each method, and the default's times to a verdict."""
    singles, found, times = [r for r in table if r.name != DOUBLE], defaultdict(list), []
    for test in singles:
        rest = [one for one in singles if one is not test]
        forest = train(rest)
        cases = {
            DEFAULT: (on_graph(forest), test),
            "vote without walk": (on_graph(forest, walking=False), test),
            "with switch counters": (on_graph(train([*map(with_switch, rest)])), with_switch(test)),
            "RockNet": (on_graph(train(rest, "rocknet")), test),
            "node-only": (node_only(rest), test),
            "n-sigma": (n_sigma(test), test),
        }
        for double in (r for r in table if r.name == DOUBLE and test.name == "direct"):
            cases["two simultaneous faults"] = on_graph(forest), double
        for name, case in cases.items():
            found[name] += answers(*case)
        times += [verdict_time_s(fault, test, forest) for fault in test.faults]
    inferred_only = [a for a in found[DEFAULT] if a.truth not in ("crash", "byz_flip")]
    found["without crash and byz_flip, which the run observes itself"] = inferred_only
    return {**found, "unseen host": [*unseen_hosts(singles)]}, times


def score_row(case: str, value: float, baseline: float | None = None) -> dict[str, Any]:
    """Return a row for a fraction that is better when larger, beside that of n-sigma."""
    peer = (
        {"peer": "n-sigma", "peer_value": baseline, "ratio": value / baseline} if baseline else {}
    )
    return row(case, "fraction", value) | peer


def run(quick: bool = False, data: Path | None = None) -> list[dict[str, Any]]:
    """Evaluate the whole table, which takes about two minutes with or without `quick`."""
    from benchmarks.diagnosis import nezha

    public = {} if data is None else nezha.evaluate(data)
    found, times = evaluate(load_table())
    baseline = metrics(found["n-sigma"])
    rows = [
        score_row(f"{metric}, {name}", value, baseline.get(metric) if name == DEFAULT else None)
        for name, some in found.items()
        for metric, value in metrics(some).items()
    ]
    rows += [
        row("recorded episodes", "faults", len(times)),
        row("median time to a verdict", "s", float(np.median(times))),
        score_row("verdict within 5 s", float(np.mean(np.array(times) <= 5))),
        *(score_row(f"Nezha {case}", value) for case, value in public.items()),
    ]
    show("Diagnosis, leaving one workload out", rows, 3)
    return rows

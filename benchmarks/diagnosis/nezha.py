"""The method on the pod metrics of Nezha (FSE 2023; github.com/IntelligentDDS/Nezha, MIT licence).

These metrics differ from Billow's, so the trees are trained on one day of a system and tested on
the other. Pairs follow dependency.csv where there is one; each pod is also paired with the median.
"""

from __future__ import annotations

import csv
import json
import tarfile
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

import numpy as np

from workflow.data.types import Array
from workflow.errors import ConfigError
from workflow.monitor.diagnosis.forest import Forest, grow
from workflow.monitor.diagnosis.graph import walk

SYSTEMS = {
    "OnlineBoutique": ("2022-08-22", "2022-08-23"),
    "TrainTicket": ("2023-01-29", "2023-01-30"),
}
WINDOW_S = 180


class Case(NamedTuple):
    scores: Array  # (pods + 1, metrics); the last row is the median
    pairs: Array
    culprit: int  # -1 if it has no metrics

    def rows(self) -> Array:
        u, v = self.scores[self.pairs.T]
        return np.hstack([u, v, u - v, u - self.scores[-1]], dtype=np.float32)


def _cases(day: Path) -> Iterator[Case]:
    files = sorted(day.glob("metric/*_metric.csv"))
    pods = [file.name.removesuffix("_metric.csv") for file in files]
    tables = [np.nan_to_num(np.genfromtxt(f, delimiter=",", skip_header=1, ndmin=2)) for f in files]
    services = {pod.rsplit("-", 2)[0]: i for i, pod in enumerate(pods)}
    links = [(i, len(pods)) for i in range(len(pods))]
    for file in day.glob("metric/dependency.csv"):
        calls = csv.reader(file.read_text().splitlines())
        links += [(services[a], services[b]) for a, b, _ in calls if {a, b} <= services.keys()]
    pairs = np.array([pair for link in links for pair in (link, link[::-1])])
    hours = json.loads((day / f"{day.name}-fault_list.json").read_text())
    for fault in (fault for hour in hours.values() for fault in hour):
        # TrainTicket's inject_timestamp is eight hours off; inject_time matches the metrics.
        start = datetime.fromisoformat(fault["inject_time"] + "Z").timestamp()
        scores = np.array([_z_scores(table, start) for table in tables])
        culprit = pods.index(fault["inject_pod"]) if fault["inject_pod"] in pods else -1
        yield Case(np.vstack([scores, np.median(scores, axis=0)]), pairs, culprit)


def _z_scores(table: Array, start: float) -> Array:
    during, values = (start < table[:, 1]) & (table[:, 1] <= start + WINDOW_S), table[:, 3:]
    if not during.any():
        return np.zeros(values.shape[1])
    return (values[during].mean(axis=0) - values.mean(axis=0)) / (values.std(axis=0) + 1e-9)


def evaluate(folder: Path) -> dict[str, float]:
    """Return AC@1 and AC@3, given a folder with rca_data/ or an archive of it."""
    if not (folder / "rca_data").is_dir():
        if not (archive := next(folder.glob("*.tar*"), None)):
            raise ConfigError(f"--data {folder}: found neither Nezha's rca_data/ nor an archive.")
        with tempfile.TemporaryDirectory() as scratch, tarfile.open(archive) as packed:
            packed.extractall(scratch, filter="data")
            return evaluate(Path(scratch))
    ranks = defaultdict(list)
    for system, names in SYSTEMS.items():
        days = [[*_cases(folder / "rca_data" / name)] for name in names]
        for known, unseen in (days, days[::-1]):
            labels = np.concatenate([c.pairs[:, 0] == c.culprit for c in known]).astype(int)
            forest = Forest.from_sklearn(grow(np.vstack([c.rows() for c in known]), labels, seed=0))
            for case in unseen:
                visits = walk(case.pairs, forest.predict(case.rows()), len(case.scores))
                for name, score in {"walk": visits, "n-sigma": abs(case.scores).max(1)}.items():
                    rank = (score[:-1] >= score[case.culprit]).sum()
                    ranks[f"{system}, {name}"].append(rank if case.culprit >= 0 else np.inf)
    return {
        f"{name}, top {k}": float(np.mean(np.array(some) <= k))
        for name, some in ranks.items()
        for k in (1, 3)
    }

"""What a robust rule costs the busiest learner of an inline run, with `max_byzantine: 1`.

The peer of the median is the same rule without that setting. The peer of mixing is the same rule
as a plain function, which cannot be divided.
"""

from __future__ import annotations

import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import numpy as np

import billow
from benchmarks.common.rows import row, show
from learners.peers.direct import DirectAllReduce
from learners.peers.transport import Exchanges
from learners.reducers import mixed_trimmed_mean
from workflow.data.types import Array
from workflow.state.journal import read_journal, run_file

WIDTH = 2000  # of a linear layer
GRADIENT_BYTES = 4 * WIDTH * (WIDTH + 1)
STEPS = 5
MIXING = {"rule": "mixed_trimmed_mean", "max_byzantine": 1}
CASES: dict[str, tuple[dict[str, Any], str, dict[str, Any]]] = {  # ours, and the peer
    "median": ({"rule": "median", "max_byzantine": 1}, "f not stated", {"rule": "median"}),
    "mixing": (MIXING, "undivided", MIXING | {"rule": f"{__name__}:undivided"}),
}


class Cost(NamedTuple):
    """Per step, of the learner that has the most."""

    gradients_sent: float
    gradients_held: float  # in an aggregator's copies of what it has received
    cpu_ms: float  # from the finished gradient to the confirmed update


def simulate() -> Iterator[dict[str, Array]]:
    rng = np.random.default_rng(0)
    for _ in range(200):
        yield {"u": rng.standard_normal(WIDTH, np.float32)}


def undivided(gradients: Array) -> Array:
    return mixed_trimmed_mean(gradients)


def config(learners: int, reducer: dict[str, Any]) -> dict[str, Any]:
    network = {"use": "torch.nn:Linear", "in_features": WIDTH, "out_features": WIDTH}
    return {
        "source": {"producer": {"use": f"{__name__}:simulate"}},
        "transforms": {"chain": [{"use": "transforms.fields:NextStep", "records": ["u"]}]},
        "replay": {"batch_size": 1},
        "learners": {
            "count": learners,
            "model": {"use": "learners.supervised:Supervised", "network": network},
            "optimizer": {"use": "torch.optim:SGD", "lr": 0.001},
        },
        "reducer": reducer,
        "limits": {"max_steps": STEPS},
    }


def _held_bytes(reduction: DirectAllReduce) -> int:
    scatter = reduction._scatter
    return sum(rows.nbytes for rows in scatter._inbox.values()) if scatter.copies else 0


def measure(learners: int, reducer: dict[str, Any]) -> Cost:
    """Run a few steps. The CPU time is that of the median step."""
    cpu_s: dict[int, list[float]] = defaultdict(list)  # by rank, for each step
    held_bytes = []
    untimed = DirectAllReduce.run

    def timed(reduction: DirectAllReduce, *arguments: Any, **options: Any) -> Exchanges[Any]:
        exchanges = untimed(reduction, *arguments, **options)
        steps = cpu_s[reduction._rank]
        steps.append(0.0)
        while True:  # the other ranks work between its turns
            began = time.thread_time()
            try:
                next(exchanges)
            except StopIteration as end:
                held_bytes.append(_held_bytes(reduction))
                return end.value
            finally:
                steps[-1] += time.thread_time() - began
            yield

    with (
        tempfile.TemporaryDirectory(prefix="billow-bench-") as place,
        mock.patch.object(DirectAllReduce, "run", timed),
    ):
        folder = billow.run(config(learners, reducer), inline=True, out=Path(place, "run")).folder
        *_, block = (e for e in read_journal(run_file(folder)) if e["event"] == "reduce/block")
    return Cost(
        gradients_sent=block["sent_bytes"] / block["value"] / GRADIENT_BYTES,
        gradients_held=max(held_bytes) / GRADIENT_BYTES,
        cpu_ms=1e3 * max(map(statistics.median, cpu_s.values())),
    )


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Return the medians of three runs with 8 and 16 learners, or one run with 5."""
    rows = []
    for learners in (5,) if quick else (8, 16):
        for name, (reducer, peer, of_peer) in CASES.items():
            rounds = [
                (measure(learners, reducer), measure(learners, of_peer))
                for _ in range(1 if quick else 3)
            ]
            for unit, (ours, theirs) in zip(Cost._fields, np.median(rounds, 0).T, strict=True):
                rows.append(row(f"{name}, {learners} learners", unit, ours, peer, theirs))
    show("The cost of a robust rule", rows, 2)
    return rows

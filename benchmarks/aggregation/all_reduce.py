"""Time to average the learners' gradients, compared with torch's all_reduce over gloo.

    billow bench all_reduce

Four processes hold one vector each, and a round ends when all have the mean. Billow works as in a
run: gradients are in Ray's object store, the reducer validates and measures each and computes the
update, and the learners fetch it. gloo does no validation and fails if a process dies. The two are
timed alternately, and the median round is reported.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.common.processes import ROOT
from benchmarks.common.rows import row, show
from learners.reducers import mean
from learners.reducers.reducer import Reducer
from workflow.data.types import Gradient, Update
from workflow.runtime.executor import ActorHandle, RefList
from workflow.runtime.ray_executor import RayExecutor

LEARNERS = 4
NAMES = tuple(f"learner-{i}" for i in range(LEARNERS))
SIZES = (4, 16)  # MB
ROUNDS, WARM_UP = 20, 5


class Holder:
    """A learner that learns nothing."""

    def __init__(self, *, part: int, values: int) -> None:
        self._part = part
        self._values = np.random.default_rng(part).standard_normal(values, dtype=np.float32)

    def gradient(self, step: int) -> tuple[None, Gradient]:
        """Its vector."""
        name, part = NAMES[self._part], self._part
        return None, Gradient(
            learner=name, step=step, part=part, values=self._values, sample_keys=(), digest=""
        )

    def take(self, update: Update) -> float:
        """The mean has come."""
        assert update.values is not None, update.reason
        return float(update.values[-1])


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Measure both at each size, and print the table."""
    host = RayExecutor(address=None, object_store_mb=1024, cpus={}, gpus={})
    times: dict[int, tuple[list[float], list[float]]] = {size: ([], []) for size in SIZES}
    try:
        for _ in range(1 if quick else 3):
            for size, (ours, theirs) in times.items():
                ours.append(_ours(host, size * 250_000))
                theirs.append(_gloo(size * 250_000))
    finally:
        host.close()
    rows = [
        row(
            f"{LEARNERS} x {size} MB",
            "ms",
            1e3 * statistics.median(ours),
            "gloo all_reduce",
            1e3 * statistics.median(theirs),
        )
        for size, (ours, theirs) in times.items()
    ]
    show("time until all processes have the mean", rows, 1)
    return rows


def _ours(host: RayExecutor, values: int) -> float:
    """Seconds of a round."""
    holders = [
        host.start(name, "learner", Holder, {"part": part, "values": values})[0]
        for part, name in enumerate(NAMES)
    ]
    reducer, started = host.start("reducer", "reducer", Reducer, {"rule": mean, "quorum": LEARNERS})
    host.result(started)
    taken = [_round(host, holders, reducer, step) for step in range(WARM_UP + ROUNDS)]
    for node in (*holders, reducer):
        host.kill(node)
    return statistics.median(taken[WARM_UP:])


def _round(host: RayExecutor, holders: list[ActorHandle], reducer: ActorHandle, step: int) -> float:
    gradients = [host.call(node, "gradient", step, payloads=1) for node in holders]
    for call in gradients:
        host.result(call)
    began = time.perf_counter()
    reduced = host.call(
        reducer,
        "reduce",
        step,
        RefList([call.payloads[0] for call in gradients]),
        NAMES,
        payloads=1,
    )
    takes = [host.call(node, "take", reduced.payloads[0]) for node in holders]
    if len({host.result(call) for call in takes}) != 1:
        raise RuntimeError("the processes computed different means")
    return time.perf_counter() - began


def _gloo(values: int) -> float:
    """Seconds of an all_reduce, by processes that do nothing else."""
    with tempfile.TemporaryDirectory(prefix="billow-bench-") as place:
        command = [
            sys.executable,
            "-m",
            "benchmarks.aggregation.all_reduce",
            str(Path(place) / "meet"),
        ]
        ranks = [
            subprocess.Popen(
                [*command, str(rank), str(values)], cwd=ROOT, stdout=subprocess.PIPE, text=True
            )
            for rank in range(LEARNERS)
        ]
        outputs = [rank.communicate()[0] for rank in ranks]
    return max(json.loads(line) for line in outputs)


def main() -> None:
    """One rank of gloo's."""
    import torch
    from torch import distributed

    parser = argparse.ArgumentParser()
    parser.add_argument("meet")
    parser.add_argument("rank", type=int)
    parser.add_argument("values", type=int)
    options = parser.parse_args()
    torch.set_num_threads(1)
    distributed.init_process_group(
        "gloo", init_method=f"file://{options.meet}", rank=options.rank, world_size=LEARNERS
    )
    vector, taken = torch.rand(options.values), []
    for _ in range(WARM_UP + ROUNDS):
        distributed.barrier()
        began = time.perf_counter()
        distributed.all_reduce(vector)
        vector /= LEARNERS
        taken.append(time.perf_counter() - began)
    distributed.destroy_process_group()
    print(json.dumps(statistics.median(taken[WARM_UP:])))


if __name__ == "__main__":
    main()

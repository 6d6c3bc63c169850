"""What the checks of each step cost, as part of `billow bench step`.

Two learners in their own processes alternate between blocks with and without the checks. Whole runs
differ from each other by more than this cost.
"""

from __future__ import annotations

import multiprocessing
import statistics
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from typing import Any

import numpy as np

from benchmarks.common.rows import row
from workflow.averaging.blocks import Block, Checks, Contribution
from workflow.averaging.exchange import Aggregation
from workflow.averaging.schemes import GroupSpec
from workflow.data import plugins
from workflow.data.types import Batch

RANKS = (0, 1)
BATCH_SIZE = 8
STEPS, PAIRS = 5, 40  # per block; of blocks

_worker: Any = None  # of a learner's process


def _start(fields: Mapping[str, Any]) -> None:
    import torch

    from learners.learner import TorchLearner
    from learners.optimizers import Adam
    from learners.peers import worker
    from learners.reducers.rules import Mean

    global _worker
    torch.set_num_threads(1)  # as in an actor
    model = plugins.build({"use": "learners.autoencoder:PointCloudVAE", **fields}, "model")
    _worker = worker.start_worker(
        use=TorchLearner,
        arguments={"name": "learner", "model": model, "optimizer": Adam(lr=3e-4), "seed": 0},
        inline=False,
        name="learner",
        aggregation=Aggregation(rule=Mean(), gradients=len(RANKS)),
    )


def _call(method: str, *arguments: Any) -> Any:
    return getattr(_worker, method)(*arguments)


def _batch(fields: Mapping[str, Any], step: int, part: int) -> Batch:
    shape = BATCH_SIZE, fields["points"], fields["features"]
    arrays = {"particles": np.random.default_rng([step, part]).standard_normal(shape, np.float32)}
    return Batch(step=step, part=part, seed=step, arrays=arrays, sample_keys=(), from_now=0)


def cost_of_checks(name: str, fields: Mapping[str, Any], scheme: str) -> dict[str, Any]:
    """Return the step times of the pair of blocks with the median ratio."""
    with ExitStack() as stack:
        context = multiprocessing.get_context("spawn")
        pools = [
            stack.enter_context(ProcessPoolExecutor(1, context, _start, (fields,))) for _ in RANKS
        ]

        def on_all(method: str, arguments: Sequence[Sequence[Any]]) -> list[Any]:
            calls = [pools[rank].submit(_call, method, *arguments[rank]) for rank in RANKS]
            return [call.result() for call in calls]

        def step_ms(number: int, checks: Checks) -> float:
            steps = range(number * STEPS, (number + 1) * STEPS)
            block = Block(
                number=number,
                steps={step: [Contribution(str(r), r, (r,)) for r in RANKS] for step in steps},
                aggregators=RANKS,
                replicas=1,
                timeout_s=60,
                hashed=False,
                checks=checks,
            )
            batches = [[_batch(fields, step, rank) for step in steps] for rank in RANKS]
            report = on_all("train", [(block, some) for some in batches])[0]
            assert len(report.steps) == STEPS, report
            return float(1e3 * (report.steps[-1].ended_s - report.steps[0].ended_s) / (STEPS - 1))

        on_all("warm_up", [[_batch(fields, 0, rank)] for rank in RANKS])
        shape = on_all("describe", [("127.0.0.1", (), None, None)] * len(RANKS))[0].shape
        group: dict[str, Any] = {"scheme": scheme, "size": len(RANKS), "addresses": ("127.0.0.1",)}
        places = [GroupSpec(rank=r, timeout_s=60, secret=bytes(32), **group) for r in RANKS]
        endpoints = on_all("listen", [(place, shape) for place in places])
        on_all("connect", [(endpoints, None)] * len(RANKS))
        both = Checks(weights=True, gradients=True)
        pairs = [(step_ms(2 * i, both), step_ms(2 * i + 1, Checks())) for i in range(PAIRS)]
        on_all("roll_back", [(-1,)] * len(RANKS))
    rows = [row(f"checks, {name}, {scheme}", "ms", on, "unchecked", off) for on, off in pairs]
    median = statistics.median_low(one["ratio"] for one in rows)
    return next(one for one in rows if one["ratio"] == median)

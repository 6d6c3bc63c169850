"""Traffic and cost of the learners' all-reduce, and a model of it for 1,024 learners.

    billow bench traffic

Learners are threads connected by Gloo over loopback. They outnumber the cores, so the measured cost
is CPU time per learner. The model is `a x messages + b x bytes` sent by one learner. It is fitted
to 2 and 4 learners and checked against 8 and 16. It ignores congestion and stragglers.
"""

from __future__ import annotations

import math
import time
from typing import Any

import numpy as np
import torch

from benchmarks.common.rows import row, show
from benchmarks.simulators.peers import local_group, together
from learners.peers.chunks import bucket_ranges
from learners.peers.direct import DirectAllReduce
from learners.peers.transport import Transport
from learners.reducers.rules import Mean
from workflow.averaging.blocks import Block, Contribution, StepReport

SIZES = (67_000, 3_700_000)
STEPS = 5
MANY = 1024


def run(*, quick: bool) -> list[dict[str, Any]]:
    """Print and return the measured traffic, the check of the model and its prediction."""
    torch.set_num_threads(1)
    counts = (2, 4, 8) if quick else (2, 4, 8, 16)
    measured = {(n, size): measure(n, size) for n in counts for size in SIZES}
    fitted = [np.divide(load("direct", *key), s) for key, (s, _) in measured.items() if key[0] <= 4]
    costs_ms = 1e3 * np.linalg.lstsq(np.array(fitted), np.ones(len(fitted)))[0]
    rows = [
        row(f"sent by the busiest of {n} learners", "gradients", measured[n, SIZES[-1]][1])
        for n in counts
    ]
    for (n, size), (seconds, _) in measured.items():
        predicted = float(costs_ms @ load("direct", n, size))
        rows.append(row(f"{n} learners, {size:,} values", "ms", 1e3 * seconds, "model", predicted))
    for schedule, size in ((name, size) for size in SIZES for name in ("direct", "ring", "grid")):
        predicted = float(costs_ms @ load(schedule, MANY, size))
        rows.append(row(f"model: {schedule}, {MANY:,} learners, {size:,} values", "ms", predicted))
    show("all-reduce between learners", rows, 2)
    return rows


def load(schedule: str, learners: int, size: int) -> tuple[float, float]:
    """Return the messages and bytes that one learner sends in a step."""
    if schedule == "grid":  # two exchanges in groups; only the last round is in float32
        side = math.isqrt(learners)
        return 4 * (side - 1), (3 * 8 + 4) * size * (side - 1) / side
    others = (learners - 1) / learners
    if schedule == "ring":
        return 2 * (learners - 1), (8 + 4) * size * others
    buckets = sum(first < last for first, last in bucket_ranges(size, size))
    return 2 * buckets * (learners - 1), (4 + 4) * size * others


def measure(learners: int, size: int) -> tuple[float, float]:
    """Return the CPU seconds per learner and step, and the most bytes sent, in gradients."""
    inputs = [Contribution(str(rank), rank, (rank,)) for rank in range(learners)]
    block = Block(number=0, steps={}, aggregators=(*range(learners),), replicas=1, timeout_s=60)
    own = dict.fromkeys((one.name for one in inputs), torch.randn(size))

    def prepare(transport: Transport) -> DirectAllReduce:
        reduction = DirectAllReduce(transport, Mean(), size=size, parameters=size, voting=False)
        reduction.prepare(block)
        step(reduction)
        return reduction

    def step(reduction: DirectAllReduce) -> None:
        reduction.begin(0, inputs, own)
        reduction.finish(StepReport())

    with local_group("gloo", learners) as transports:
        reductions = together(prepare, transports)
        began = time.process_time()
        together(lambda reduction: [step(reduction) for _ in range(STEPS)], reductions)
        seconds = (time.process_time() - began) / STEPS / learners
        return seconds, max(t.sent_bytes for t in transports) / (STEPS + 1) / (4 * size)

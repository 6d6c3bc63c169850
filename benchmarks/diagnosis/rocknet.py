"""What RockNet's agents hold and exchange while they train on the shipped table of faults.

Traffic counts the arrays that one agent receives and returns in the training steps, before they are
encoded. A learner that averaged gradients would instead send and receive all weights in each step.
"""

from __future__ import annotations

import time
from collections import Counter
from typing import Any

import numpy as np
import psutil

from benchmarks.common.rows import row, show
from workflow.commands.drill.table import load_table
from workflow.data.types import Array
from workflow.monitor.diagnosis.rocknet import RockNet
from workflow.monitor.diagnosis.rocknet_training import AgentTrainer, local_agents, training_set


class CountingTrainer(AgentTrainer):
    """Counts the requests to the first agent and their bytes, by operation."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.requests: Counter[str] = Counter()
        self.array_bytes: Counter[str] = Counter()

    def _ask(self, operation: str, values: Array) -> list[Array]:
        answers = super()._ask(operation, values)
        self.requests[operation] += 1
        self.array_bytes[operation] += values.nbytes + answers[0].nbytes
        return answers


def run(*, quick: bool = False) -> list[dict[str, Any]]:
    """Train on one agent and on four, with one recording if `quick`."""
    table = load_table()[: 1 if quick else None]
    windows = [window for recording in table for window in recording.windows]
    labels = [recording.labels(window) for recording in table for window in recording.windows]
    weights = {}
    memory_mb = {}
    times_s = {}
    for agents in (1, 4):
        rng = np.random.default_rng(0)
        series, classes = training_set(windows, labels, rng)
        model = RockNet.untrained(series.shape[1], rng)
        with local_agents(model, agents) as (channel, endpoints):
            trainer = CountingTrainer(model, channel, endpoints)
            began = time.perf_counter()
            weights[agents] = trainer.fit(series, classes, rng).weights
            times_s[agents] = time.perf_counter() - began
            memory_mb[agents] = max(p.memory_info().rss for p in psutil.Process().children()) / 1e6
    step_bytes = trainer.array_bytes["logits"] + trainer.array_bytes["error"]
    step_kb = step_bytes / trainer.requests["error"] / 1e3
    rows = [
        row("series", "count", len(series)),
        row("memory of an agent", "MB", memory_mb[4], "one agent", memory_mb[1]),
        row("traffic of an agent", "kB per step", step_kb, "gradients", 2e-3 * weights[4].nbytes),
        row("training time", "s", times_s[4], "one agent", times_s[1]),
        row("weights against one agent", "1e-12", 1e12 * np.abs(weights[4] - weights[1]).max()),
    ]
    show("RockNet on four agents", rows, 2)
    return rows

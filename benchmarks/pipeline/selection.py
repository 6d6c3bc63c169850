"""CPU time for a transform actor to select every other box of an iteration, without I/O."""

from __future__ import annotations

import gc
import statistics
import time
from types import SimpleNamespace
from typing import Any

from benchmarks.common.rows import row, show
from transforms.select import Boxes
from workflow.data.types import Box, StreamState
from workflow.ingest.actors.transform_actor import TransformActor
from workflow.streams.sst.contact import Contact


def selection_s(count: int) -> float:
    boxes = [Box(index=i, offset=(i, 0), extent=(1, 1)) for i in range(count)]
    metadata = {"iteration": 0, "time_s": 0.0, "boxes": boxes, "offers": tuple, "size": int}
    arrival = SimpleNamespace(**metadata, read=lambda *_: [], release=lambda: None)
    reader = SimpleNamespace(
        name="s", poll=lambda: arrival, state=lambda: StreamState.RUNNING, stats=dict
    )
    chain = [Boxes(indices=tuple(range(0, count, 2)))]
    actor = TransformActor(
        name="t", make_reader=lambda *_: reader, chain=chain, normaliser=None, seed=0, shards=1
    )
    actor.open("s", Contact(path="memory"))
    gc.collect()
    began = time.process_time()
    actor.poll_and_transform()
    return time.process_time() - began


def run(quick: bool = False) -> list[dict[str, Any]]:
    """Return the time for 10,000 boxes beside ten times that for 1,000."""
    rounds = [(selection_s(1000), selection_s(10_000)) for _ in range(5 if quick else 21)]
    few, many = (1e3 * statistics.median(times) for times in zip(*rounds, strict=True))
    rows = [row("10,000 boxes", "ms", many, "10 x 1,000 boxes", 10 * few)]
    show("Box selection", rows, 1)
    return rows

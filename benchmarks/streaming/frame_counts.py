"""Count the frames that each Ray node keeps at the end of a run, and after a resume.

The counts come from the raylets. They leave out evictable copies, but include frames that were read
ahead or evicted recently, so a run must read all its data and keep it in replay.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import ray
from ray._private.internal_api import node_stats

from workflow.commands.cli.app import main
from workflow.driver.checkpoints import resume
from workflow.driver.checkpoints.checkpointer import Checkpointer
from workflow.state.checkpoint import frame_locations, list_checkpoints, read_metadata

FILE = "frame-counts.jsonl"  # in the run folder
RELEASE_S = 20.0  # Ray frees objects with a delay


def command(folder: Path, *words: object) -> list[str]:
    """Return a `billow` command that also records the counts of the run in `folder`."""
    return [sys.executable, "-m", __spec__.name, str(folder), *map(str, words)]


def recorded(folder: Path) -> list[list[int]]:
    """Return the frames per live node, the driver's first, at each ending and resume so far."""
    return [json.loads(line) for line in (folder / FILE).read_text().splitlines()]


def _count(frame_bytes: int) -> list[int]:
    here = ray.get_runtime_context().get_node_id()
    nodes = [node for node in ray.nodes() if node["Alive"]]  # type: ignore[no-untyped-call]
    counts = []
    for node in sorted(nodes, key=lambda node: (node["NodeID"] != here, node["NodeID"])):
        stats = node_stats(node["NodeManagerAddress"], node["NodeManagerPort"], False)  # type: ignore[no-untyped-call]
        counts.append(stats.store_stats.object_store_bytes_primary_copy // frame_bytes)
    return counts


def _record(folder: Path) -> None:
    newest = list_checkpoints(folder)[0]
    frames = frame_locations(newest, read_metadata(newest)).values()
    frame_bytes, until = max(frame.size for frame in frames), time.monotonic() + RELEASE_S
    while sum(counts := _count(frame_bytes)) > len(frames) and time.monotonic() < until:
        time.sleep(0.2)
    with (folder / FILE).open("a") as file:
        file.write(f"{json.dumps(counts)}\n")


def _then_record(function: Callable[..., None], folder: Path) -> Callable[..., None]:
    def recording(*arguments: Any) -> None:
        function(*arguments)
        _record(folder)

    return recording


if __name__ == "__main__":
    run_folder = Path(sys.argv[1])
    with (
        patch.object(Checkpointer, "finish", _then_record(Checkpointer.finish, run_folder)),
        patch.object(resume, "restore_learners", _then_record(resume.restore_learners, run_folder)),
    ):
        sys.exit(main(sys.argv[2:]))

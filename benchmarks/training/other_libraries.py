"""Run training with torchft or hivemind, in a network namespace that has only loopback.

torchft would otherwise listen on all interfaces.
"""

from __future__ import annotations

import json
from functools import cache
from typing import Any, NamedTuple

from benchmarks.common.processes import call, peer_python

MODULES = {
    "torchft": "benchmarks.peers.torchft_steps",
    "hivemind": "benchmarks.peers.hivemind_rounds",
}
SET_UP = 'ip link set lo up && hostname localhost && exec "$0" "$@"'
ISOLATED = ("unshare", "--map-root-user", "--net", "--uts", "sh", "-c", SET_UP)


class Trial(NamedTuple):
    name: str
    times: list[float]  # of the updates
    lost: int  # steps
    killed_at: float | None


@cache
def available(library: str) -> bool:
    """Return whether the library can be run, and print the reason if not."""
    try:
        call([*ISOLATED, peer_python(), "-c", f"import {MODULES[library]}"])
    except (RuntimeError, OSError) as e:
        why = str(e).strip().splitlines()[-1]
        print(f"Skipping {library} ({why}). See benchmarks/peers/__init__.py and --peer-python.")
        return False
    return True


def train(
    library: str,
    model: dict[str, Any],
    *,
    workers: int,
    steps: int,
    batch_size: int,
    kill_at: int | None = None,
) -> Trial:
    """Train, and kill one worker at a random time in the step after `kill_at` updates."""
    given = json.dumps([model, workers, steps, batch_size, kill_at])
    output = call([*ISOLATED, peer_python(), "-m", MODULES[library], given])
    return Trial(**json.loads(output.splitlines()[-1]))

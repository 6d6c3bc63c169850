"""The results of the checks that `billow doctor` runs in actors."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, NamedTuple

from workflow.runtime.executor import ActorFuture, Executor

TIMEOUT_S = 180.0  # per check, for all nodes together


class Finding(NamedTuple):
    """The result of one check on one node."""

    host: str
    check: str
    passed: bool
    text: str


def results_of(
    executor: Executor, calls: Sequence[ActorFuture], within_s: float = TIMEOUT_S
) -> list[tuple[bool, Any]]:
    """Return (True, result) or (False, reason) for each call."""
    until, results = time.monotonic() + within_s, list[tuple[bool, Any]]()
    for call in calls:
        try:
            if not executor.wait([call], max(0.0, until - time.monotonic())):
                raise TimeoutError(f"no response within {within_s:g} s")
            results.append((True, executor.result(call)))
        except Exception as e:  # any error fails the check
            results.append((False, str(e) or repr(e)))
    return results

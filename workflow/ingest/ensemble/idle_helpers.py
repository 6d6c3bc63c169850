"""Helper processes that wait for another member, which saves starting one for each."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from typing import Any

from workflow.system.process.helper import HelperProcess
from workflow.system.process.service import Service

_idle: defaultdict[type, list[HelperProcess[Any]]] = defaultdict(list)


def keep_idle_helper[S: Service](service: type[S], helper: HelperProcess[S]) -> None:
    """Keep a helper that has no unanswered call."""
    _idle[service].append(helper)


def take_idle_helper[S: Service](service: type[S]) -> HelperProcess[S] | None:
    """Return a living helper of this service, if one is waiting."""
    with suppress(IndexError):
        while (helper := _idle[service].pop()).has_exited():
            helper.close()
        return helper
    return None


def close_idle_helpers() -> None:
    """End all of them."""
    for helpers in list(_idle.values()):
        with suppress(IndexError):
            while True:
                helpers.pop().close()

"""Released functions of the executors."""

from __future__ import annotations

from typing import Any

from workflow.runtime.dispatcher import UNLIMITED, Dispatcher, Fail, Take
from workflow.runtime.executor import ActorFuture, describe_process


def process_info() -> dict[str, Any]:
    """Return this process's `pid`, `host` and `peak_bytes`."""
    process = describe_process()
    return {"pid": process.pid, "host": process.host, "peak_bytes": process.peak_bytes}


class Inbox(Dispatcher):
    """A dispatcher whose calls need no deadline."""

    def expect(
        self,
        call: ActorFuture,
        take: Take,
        failed: Fail,
        within_s: float = UNLIMITED,
        **options: Any,
    ) -> ActorFuture:
        return super().expect(call, take, failed, within_s, **options)

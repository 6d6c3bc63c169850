"""Released functions of the executors."""

from __future__ import annotations

from typing import Any

from workflow.runtime.executor import describe_process


def process_info() -> dict[str, Any]:
    """Return this process's `pid`, `host` and `peak_bytes`."""
    process = describe_process()
    return {"pid": process.pid, "host": process.host, "peak_bytes": process.peak_bytes}

"""Report how busy and how full a learner's GPU is."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any

import torch

EVENT, VERSION = "learner/gpu", 1
EVERY_S = 10.0


class GpuSampler:
    """Asks only for counters, so it never waits for the GPU's work."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._due = 0.0

    def events(self) -> list[tuple[str, dict[str, Any]]]:
        """Return the journal event as (name, fields), if one is due."""
        if self._device.type != "cuda" or time.monotonic() < self._due:
            return []
        self._due = time.monotonic() + EVERY_S
        found = {}
        with suppress(Exception):  # the use needs the maker's library, which has its own errors
            found["memory_bytes"] = torch.cuda.memory_reserved(self._device)
            found["use_percent"] = torch.cuda.utilization(self._device)
        return [(EVENT, {"version": VERSION, **found})] if found else []

"""The plug-in through which a drill alters a learner's computation of a gradient."""

from __future__ import annotations

import json
import os
import time
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from workflow.data.types import Array
from workflow.monitor.diagnosis import activity

USE = "workflow.commands.drill.hook:GradientHook"


@dataclass(frozen=True, kw_only=True)
class GradientHook:
    """Applies the fault in `folder`/PID.json while that file exists, and otherwise does nothing."""

    folder: str

    def __call__(self, values: Array, *, step: int, rng: np.random.Generator) -> Array:
        file = Path(self.folder, f"{os.getpid()}.json")
        try:
            fault = json.loads(file.read_text())
        except OSError, ValueError:
            return values
        if fault["type"] == "cpu_slow":
            time.sleep((fault["factor"] - 1) * activity.computing_s())
        while fault["type"] == "hang" and file.exists():
            time.sleep(0.05)
        if fault["type"] == "byz_flip":
            values = values.copy()
            values.view(np.uint32)[rng.integers(values.size)] ^= 0xFF  # the lowest byte
        return values

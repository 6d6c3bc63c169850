"""What the job of `billow submit` tells its driver."""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path

VARIABLE = "BILLOW_JOB"
SIMULATION_LOG = "job/simulation.log"
SIMULATION_EXIT_CODE = "job/simulation_exit_code"


@dataclass(frozen=True, kw_only=True)
class JobContext:
    """The job around a run. It decides whether a run that has failed starts again.

    Attributes:
        folder: The run folder.
        simulation_started: The Unix time at which it started `--simulation`, if it has one.
        stops_simulation: Whether it stops that when the training is over.
    """

    folder: str
    simulation_started: float | None = None
    stops_simulation: bool = False

    @classmethod
    def of_this_process(cls) -> JobContext | None:
        text = os.environ.get(VARIABLE)
        return cls(**json.loads(text)) if text else None

    def environment(self) -> dict[str, str]:
        return {VARIABLE: json.dumps(asdict(self))}

    def simulation_exit_code(self) -> int | None:
        """Return that of `--simulation`, once it has exited."""
        try:
            return int(Path(self.folder, SIMULATION_EXIT_CODE).read_text())
        except OSError, ValueError:
            return None

    def simulation_lives(self) -> bool:
        return self.simulation_started is not None and self.simulation_exit_code() is None

"""The result of a diagnosis, and its file in the run folder."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

from pydantic import BaseModel, Field, ValidationError, computed_field

from workflow.errors import DataError
from workflow.monitor.diagnosis.store import FOLDER
from workflow.system.files import replacing

FILE = f"{FOLDER}/diagnosis.json"
ACT = f"{FOLDER}/act"  # while this file exists, the run acts on its verdicts
ENOUGH_S = 3.0  # of telemetry during training
Time = Annotated[float, Field(ge=0, le=1e11)]  # Unix time


class Incident(BaseModel):
    """One fault. docs/diagnosis.md explains the fields."""

    culprit: str
    type: str
    host: str | None
    nodes: list[str]
    start: Time
    detected: Time
    end: Time
    ongoing: bool = True
    step: int
    confidence: float = Field(0.0, ge=0, le=1)
    evidence: list[str] = []
    ranking: dict[str, float] = {}
    advice: str = ""
    action: str = ""


class Diagnosis(BaseModel):
    """The incidents of a run, oldest first, and what the diagnosis could see."""

    format: Literal[1] = 1
    incidents: list[Incident] = []
    observed_s: float = 0.0
    missing: dict[str, list[str]] = {}  # hosts by unavailable source
    unobserved: list[str] = []  # hosts with actors but without telemetry
    note: str = ""

    @computed_field  # type: ignore[prop-decorator]
    @property
    def status(self) -> str:
        if self.incidents:
            return "faults found"
        seen_all = self.observed_s >= ENOUGH_S and not (self.unobserved or self.note)
        return "no fault found" if seen_all else "not enough data"

    def headline(self) -> str:
        """Return the status with its basis."""
        count = len(self.incidents)
        status = f"{count} incident{'s' * (count > 1)}" if count else self.status
        blind = f"no telemetry from {', '.join(self.unobserved)}" if self.unobserved else ""
        seen = f"{self.observed_s:.0f} s of training observed"
        return f"{status} ({'; '.join(filter(None, [seen, blind, self.note]))})"

    def save(self, run: Path) -> None:
        """Replace the run's file atomically. Raises OSError."""
        with replacing(run / FILE) as new:
            new.write_text(self.model_dump_json())


def stored_diagnosis(run: Path) -> Diagnosis | None:
    """Return the verdicts that a run has made, if any. Raises DataError if they are unreadable."""
    try:
        if not (run / FILE).is_file():
            return None
        return Diagnosis.model_validate_json((run / FILE).read_bytes())
    except (OSError, ValidationError) as e:
        why = e.strerror if isinstance(e, OSError) else "it is damaged or has a newer format"
        raise DataError(f"Cannot read {run / FILE}: {why}. Try --recompute.") from e

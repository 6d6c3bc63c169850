"""The summary's `simulation_outlook`: what becomes of a simulation that outlasts its run."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum

VERSION = 1


class Outlook(StrEnum):
    GOES_ON = "goes_on"
    AWAITS_RESUME = "awaits_resume"
    JOB_WAITS = "job_waits"
    JOB_STOPS = "job_stops"

    def to_stored(self) -> dict[str, object]:
        return {"version": VERSION, "case": self.value}


WORDING: dict[str, str] = {
    Outlook.GOES_ON: "goes on without this run",
    Outlook.AWAITS_RESUME: "a billow.Writer waits for the resume; other writers go on",
    Outlook.JOB_WAITS: "the job lets it finish after the training (see --stop-simulation)",
    Outlook.JOB_STOPS: "the job stops it when the training is over (--stop-simulation)",
}


def describe_outlook(stored: object) -> str:
    """Return the wording of a summary's entry, or "" if there is none."""
    return WORDING.get(str(stored.get("case")), "") if isinstance(stored, Mapping) else ""

"""What depends on the order of a source's outputs: time windows, static fields and blow-ups."""

from workflow.data.windows.period import TIME_TOLERANCE, Instant, ModelStep, OutputPeriod
from workflow.data.windows.tracks import FILLING, GAP, GIVEN, HELD_OUT, NOW, STACKED, TimeWindows

__all__ = [
    "FILLING",
    "GAP",
    "GIVEN",
    "HELD_OUT",
    "NOW",
    "STACKED",
    "TIME_TOLERANCE",
    "Instant",
    "ModelStep",
    "OutputPeriod",
    "TimeWindows",
]

"""Cache the page state so that a long run's page opens quickly.

`page.state` in the run folder is the newest snapshot. Two earlier ones are kept for a run that goes
back to a checkpoint. If none is usable, the journal is read from the start.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from workflow.monitor import overview_reader, terminal
from workflow.monitor.snapshots import SnapshotFormat
from workflow.page import charts, plasma, series, state
from workflow.state import liveness
from workflow.state.journal_reader import JournalTail

NAME = "page.state"
NAMES = (NAME, f"{NAME}.1", f"{NAME}.2")
CLASSES = (
    *overview_reader.CLASSES,
    charts.ChartInfo,
    charts.ImageChart,
    charts.HistogramChart,
    charts.ProfileChart,
    charts.Chart,
    charts.TimelineChart,
    charts.EventChart,
    charts.StepMeans,
    charts.Slope,
    state.PageState,
    plasma.ReplayAges,
    series.DownsampledSeries,
    terminal.LiveView,
    liveness.LivenessMonitor,
    liveness.HeartbeatRecord,
)
FORMAT = SnapshotFormat(state.PageState, CLASSES)


def save(folder: Path, known: state.PageState, tail: JournalTail) -> int:
    """Write the cache atomically and return its size in bytes. Raise OSError if that fails."""
    for newer, older in reversed([*pairwise(NAMES)]):
        with suppress(FileNotFoundError):
            (folder / newer).replace(folder / older)
    return FORMAT.save(folder / NAME, known, tail)


def load(folder: Path, tail: JournalTail) -> state.PageState | None:
    """Return the cached state and advance `tail` past it, or None if the cache is unusable."""
    found = (FORMAT.load(folder / name, folder, tail) for name in NAMES)
    return next((known for known in found if known is not None), None)

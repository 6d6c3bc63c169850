"""Read the frequencies and the directions of the spectra in a recording.

They are in PIConGPU's records `DetectorFrequency` and `DetectorDirection`. omega_pe follows from
the electrons' mean density.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import numpy as np

from workflow import streams
from workflow.data.types import PER_TIME, Array, Frame
from workflow.ingest.local.offline import find_generations
from workflow.streams.files.series import detect_engine
from workflow.streams.openpmd.iteration import Iteration
from workflow.streams.openpmd.schema import DETECTOR_DIRECTION, DETECTOR_FREQUENCY
from workflow.streams.readers.copier import POLL_S
from workflow.streams.status import OVER


@dataclass(frozen=True)
class Detectors:
    """The frequencies (n,) and the directions at which a simulation observes its radiation."""

    omega: Array
    unit: Literal["omega_pe", "rad/s"]
    directions: Sequence[tuple[float, ...]]


def recorded_detectors(paths: Sequence[Path], species: str) -> Detectors | None:
    """Return the detectors of a series and its secondary series, in which a species radiates."""
    detectors, omega_pe = None, 0.0
    for path in find_generations(paths)[0] if paths else ():
        with _first_iteration(path) as arrival:
            if arrival is not None:
                detectors = detectors or _read_detectors(arrival)
                omega_pe = omega_pe or _read_plasma_frequency(arrival, species)
    if detectors is None or not omega_pe:
        return detectors
    return Detectors(detectors.omega / omega_pe, "omega_pe", detectors.directions)


@contextmanager
def _first_iteration(path: Path) -> Iterator[Iteration | None]:
    reader: Any = streams.open_reader(detect_engine(path), path, name=path.name, follow=False)
    with closing(reader):
        while (arrival := reader.poll()) is None and reader.state() not in OVER:
            time.sleep(POLL_S)
        yield arrival


def _read_detectors(arrival: Iteration) -> Detectors | None:
    records = [
        record for record in (DETECTOR_FREQUENCY, DETECTOR_DIRECTION) if record in arrival.offers()
    ]
    if DETECTOR_FREQUENCY not in records:
        return None
    (frame,) = arrival.read(arrival.boxes[:1], records)
    path = f"{DETECTOR_FREQUENCY}/omega"
    if not isinstance(frame, Frame) or path not in frame.units:
        return None
    if frame.units[path].dimension != PER_TIME:
        return None
    omega = frame.arrays[path].ravel().astype(np.float64) * frame.units[path].si
    components = [frame.arrays.get(f"{DETECTOR_DIRECTION}/{axis}", np.empty(0)) for axis in "xyz"]
    directions = zip(*(component.ravel().tolist() for component in components), strict=False)
    return Detectors(omega, "rad/s", list(directions))


def _read_plasma_frequency(arrival: Iteration, species: str) -> float:
    """Return omega_pe [rad/s], or 0 unless the species are electrons in cells of known volume."""
    records = [f"{species}/{record}" for record in ("weighting", "charge", "mass")]
    if not set(records) <= set(arrival.offers()):
        return 0.0
    series = arrival.series()
    if len(series.grid.spacing_m) != 3 and "cell_depth" not in series.attributes:
        return 0.0  # codes disagree on the depth of a 2-D cell
    frames = [one for one in arrival.read(arrival.boxes, records) if isinstance(one, Frame)]
    if len(frames) < len(arrival.boxes):
        return 0.0
    from producers.diagnostics import electron_frequency

    return float(electron_frequency(frames, series, species))

"""Find the frequencies and the direction of a run's spectra, which samples do not carry.

A built-in producer states them in its settings. A recording has them in PIConGPU's records
`DetectorFrequency` and `DetectorDirection`, and omega_pe follows from its electrons' mean density.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, Protocol

import numpy as np

from workflow import plugins, streams
from workflow.config.loader import Config
from workflow.errors import BillowError
from workflow.ingest.offline import find_generations, is_live
from workflow.ingest.unseen_data import is_config, load_source
from workflow.protocols import Arrival, Transform
from workflow.streams.files.series import detect_engine
from workflow.streams.openpmd.schema import DETECTOR_DIRECTION, DETECTOR_FREQUENCY
from workflow.streams.readers.copier import POLL_S
from workflow.streams.status import OVER
from workflow.transform_abilities import HasDetector, species_of, supports
from workflow.types import PER_TIME, Array, Frame, Series, SpectrumAxis

log = logging.getLogger(__name__)

ELECTRON_FREQUENCY = "producers.diagnostics:electron_frequency"  # loaded like a plug-in


class RadiationSettings(Protocol):
    normals: Array  # (directions, 3)

    def omega(self, omega_dt: float) -> Array:
        """Return the frequencies for this plasma frequency, in its unit."""


class Radiates(Protocol):
    @property
    def radiation(self) -> RadiationSettings:
        """A producer's detectors."""


class DescribesSeries(Protocol):
    def series(self) -> Series | None:
        """Return the metadata of the series that an `Arrival` belongs to."""


@dataclass(frozen=True)
class _Detectors:
    omega: Array
    unit: Literal["omega_pe", "rad/s"]
    directions: Sequence[tuple[float, ...]]


def spectrum_axes(
    chain: Sequence[Transform], simulation: Sequence[Path], run: Path, config: Config
) -> dict[str, SpectrumAxis]:
    """Return the axes of those spectra whose frequencies can be found, by array name.

    Args:
        chain: The run's transforms.
        simulation: The evaluated config, or a series and its secondary series. If empty, the run's
            own source is used as far as it still exists.
        run: The run folder.
        config: The run's config.
    """
    stages = [stage for stage in chain if supports(stage, HasDetector)]
    if not stages:
        return {}
    try:
        if simulation and is_config(simulation[0]):
            detectors = _of_producer(load_source(simulation[0]))
        elif simulation:
            detectors = _of_recording(simulation, chain)
        else:
            detectors = _of_producer(config) or _of_recording(_own_data(run, config), chain)
    except BillowError as e:
        log.warning("The frequencies of the spectra are unknown: %s", e)
        return {}
    if detectors is None:
        return {}
    directions = dict(enumerate(detectors.directions))
    return {
        name: SpectrumAxis(
            omega=detectors.omega, unit=detectors.unit, direction=directions.get(stage.detector)
        )
        for stage in stages
        for name, shape in stage.makes().items()
        if shape == detectors.omega.shape
    }


def _of_producer(config: Config) -> _Detectors | None:
    source = config.source
    varied = source.ensemble.parameters if source.ensemble else {}
    if source.producer is None or any(name.startswith("radiation") for name in varied):
        return None
    producer = plugins.build(source.producer, "source.producer")
    if not supports(producer, Radiates) or not callable(getattr(producer.radiation, "omega", None)):
        return None
    settings = producer.radiation
    return _Detectors(settings.omega(1.0), "omega_pe", [*map(tuple, settings.normals.tolist())])


def _own_data(run: Path, config: Config) -> list[Path]:
    """Return the run's recording, or else those of its sources that are files."""
    if any((run / "recording").glob("*.zarr")):
        return [run]
    source = config.source
    contacts = [source.contact, *(stream.contact for stream in source.secondary_streams.values())]
    return [Path(contact) for contact in contacts if contact and not is_live(Path(contact))]


def _of_recording(paths: Sequence[Path], chain: Sequence[Transform]) -> _Detectors | None:
    species = next(filter(None, map(species_of, chain)), "")
    detectors, omega_pe = None, 0.0
    for path in find_generations(paths)[0] if paths else ():
        with _first_iteration(path) as arrival:
            if arrival is not None:
                detectors = detectors or _read_detectors(arrival)
                omega_pe = omega_pe or _read_plasma_frequency(arrival, species)
    if detectors is None or not omega_pe:
        return detectors
    return _Detectors(detectors.omega / omega_pe, "omega_pe", detectors.directions)


@contextmanager
def _first_iteration(path: Path) -> Iterator[Arrival | None]:
    reader: Any = streams.open_reader(detect_engine(path), path, name=path.name, follow=False)
    with closing(reader):
        arrival = reader.poll()
        while arrival is None and reader.state() not in OVER:
            time.sleep(POLL_S)
            arrival = reader.poll()
        yield arrival


def _read_detectors(arrival: Arrival) -> _Detectors | None:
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
    return _Detectors(omega, "rad/s", list(directions))


def _read_plasma_frequency(arrival: Arrival, species: str) -> float:
    """Return omega_pe [rad/s], or 0 unless the species are electrons in cells of known volume."""
    records = [f"{species}/{record}" for record in ("weighting", "charge", "mass")]
    series = arrival.series() if supports(arrival, DescribesSeries) else None
    if series is None or not set(records) <= set(arrival.offers()):
        return 0.0
    if len(series.grid.spacing_m) != 3 and "cell_depth" not in series.attributes:
        return 0.0  # codes disagree on the depth of a 2-D cell
    frames = arrival.read(arrival.boxes, records)
    if not all(isinstance(frame, Frame) for frame in frames):
        return 0.0
    return float(plugins.load(ELECTRON_FREQUENCY, "evaluate")(frames, series, species))

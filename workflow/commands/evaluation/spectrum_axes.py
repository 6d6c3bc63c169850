"""Find the frequencies and the direction of a run's spectra, which samples do not carry.

A built-in producer states them in its settings, and a recording in its records.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from workflow.config.loader import Config
from workflow.data import plugins
from workflow.data.abilities.transform_abilities import HasDetector, species_of, supports
from workflow.data.protocols import Transform
from workflow.data.types import Array, SpectrumAxis
from workflow.errors import BillowError
from workflow.ingest.local.detectors import Detectors, recorded_detectors
from workflow.ingest.local.offline import is_live
from workflow.ingest.local.unseen_data import is_config, load_source

log = logging.getLogger(__name__)


class RadiationSettings(Protocol):
    normals: Array  # (directions, 3)

    def omega(self, omega_dt: float) -> Array:
        """Return the frequencies for this plasma frequency, in its unit."""


class Radiates(Protocol):
    @property
    def radiation(self) -> RadiationSettings:
        """A producer's detectors."""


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
    species = next(filter(None, map(species_of, chain)), "")
    try:
        if simulation and is_config(simulation[0]):
            detectors = _of_producer(load_source(simulation[0]))
        elif simulation:
            detectors = recorded_detectors(simulation, species)
        else:
            detectors = _of_producer(config) or recorded_detectors(_own_data(run, config), species)
    except BillowError as e:
        log.warning("The frequencies of the spectra are unknown: %s", e)
        return {}
    if detectors is None:
        return {}
    directions = dict(enumerate(detectors.directions))
    axes = {}
    for stage in stages:
        for name, shape in stage.makes().items():
            omega = detectors.omega[: shape[0] if shape else 0]
            if shape == omega.shape:
                direction = directions.get(stage.detector)
                axes[name] = SpectrumAxis(omega=omega, unit=detectors.unit, direction=direction)
    return axes


def _of_producer(config: Config) -> Detectors | None:
    source = config.source
    varied = source.ensemble.parameters if source.ensemble else {}
    if source.producer is None or any(name.startswith("radiation") for name in varied):
        return None
    producer = plugins.build(source.producer, "source.producer")
    if not supports(producer, Radiates) or not callable(getattr(producer.radiation, "omega", None)):
        return None
    settings = producer.radiation
    return Detectors(settings.omega(1.0), "omega_pe", [*map(tuple, settings.normals.tolist())])


def _own_data(run: Path, config: Config) -> list[Path]:
    """Return the run's recording, or else those of its sources that are files."""
    if any((run / "recording").glob("*.zarr")):
        return [run]
    source = config.source
    if source.ensemble is not None:
        return [Path(file) for files in source.ensemble.files[:1] for file in files]
    contacts = [source.contact, *(stream.contact for stream in source.secondary_streams.values())]
    return [Path(contact) for contact in contacts if contact and not is_live(Path(contact))]

"""Describe the frames that a chain reads, and hold them to a model's contract."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial, reduce
from typing import Any

import numpy as np

from transforms.spectrum import LogSpectrum
from workflow.data.abilities import transform_abilities as abilities
from workflow.data.abilities.transform_abilities import (
    AdoptsUnit,
    ConvertsUnits,
    DescribesArrays,
    HasDetector,
    NamesParameters,
    supports,
)
from workflow.data.contract import (
    ArrayMeaning,
    DataContract,
    Difference,
    Quantity,
    differences,
    off_grid,
)
from workflow.data.contract.cloud_columns import CloudColumns
from workflow.data.contract.comparison import SPACING, TOLERANCE, is_same_direction
from workflow.data.contract.description import TIME
from workflow.data.contract.units import unit_text
from workflow.data.protocols import Transform
from workflow.data.types import Frame, Unit
from workflow.errors import ConfigError
from workflow.ingest.chain.description import is_available
from workflow.monitor.previews.inversion_preview import SpectrumUnits
from workflow.streams.openpmd.schema import AXES, DETECTOR_DIRECTION, DETECTOR_FREQUENCY, OFF_GRID

log = logging.getLogger(__name__)

DIRECTIONS = [f"{DETECTOR_DIRECTION}/{axis}" for axis in AXES]
FREQUENCIES = f"{DETECTOR_FREQUENCY}/omega"

ACTION_TEXT = "m^2 kg s^-1"


class FrameDescriber:
    """Describes frames as they were read. Those that are alike get the same object."""

    def __init__(self, chain: Sequence[Transform]) -> None:
        self._chain = chain
        self._graphs = [stage for stage in chain if supports(stage, abilities.MeasuresMesh)]
        self._converted: dict[str, bool] = {}  # whether the model sees SI units, by record
        for stage in chain:
            units = stage.converts_units if supports(stage, ConvertsUnits) else "never"
            if stage.makes() and units != "normalises":
                self._converted |= dict.fromkeys(stage.needs(), units == "to SI")
        self._latest: tuple[Any, DataContract] = None, DataContract()

    def describe(self, frame: Frame) -> DataContract:
        """Return what a frame shows of its source."""
        detectors = [
            frame.arrays[p].tobytes() for p in (*DIRECTIONS, FREQUENCIES) if p in frame.arrays
        ]
        meshes = [graph.describe_mesh(frame) for graph in self._graphs[:1]]
        shape = [*frame.arrays], frame.units, frame.dimensions, frame.box.domain
        facts = shape, [*frame.parameters], frame.interval, frame.date, detectors, meshes
        if facts != self._latest[0]:
            described = reduce(DataContract.including, meshes, self._describe(frame))
            self._latest = facts, with_arrays(described, self._chain)
        return self._latest[1]

    def _describe(self, frame: Frame) -> DataContract:
        components, factors, dimensions = {}, {}, {}
        grid = frame.box.domain.dimensions() if frame.box.domain else ()
        for path, array in frame.arrays.items():
            record = path if path in self._converted else path.rpartition("/")[0]
            if record not in self._converted:
                continue
            unit = frame.units.get(path, Unit(si=1.0))
            scale = None if self._converted[record] else unit.si
            mesh, channels = path.partition("/")[0], 0
            if mesh not in frame.particles and mesh not in OFF_GRID:
                dimensions[mesh] = frame.dimensions.get(mesh) or grid
                if scale is None and off_grid.is_off_grid(frame, path):
                    channels = 1 + np.iscomplexobj(array)
                elif scale is None and frame.box.extent:
                    modes = math.prod(array.shape[: -len(frame.box.extent)])
                    channels = modes * (1 + np.iscomplexobj(array))
            components[path] = Quantity(unit.label or unit_text(unit.dimension), scale, channels)
            factors[path] = unit.si
        omega = np.ravel(frame.arrays.get(FREQUENCIES, ())).astype(np.float64)
        return DataContract(
            components=components,
            factors=factors,
            dimensions=dimensions,
            date=frame.date,
            directions=_directions_of(frame),
            frequencies=tuple((omega * frame.units.get(FREQUENCIES, Unit(si=1.0)).si).tolist()),
            interval=frame.interval,
            parameters=tuple(sorted(frame.parameters)),
        )


def with_known_grids(frame: Frame, model: DataContract) -> Frame:
    """Keep an array beside the grid, also if the finer field of the training is absent."""
    dimensions = dict(frame.dimensions)
    for path, array in frame.arrays.items():
        record = path.partition("/")[0]
        if off_grid.are_indices(model.dimensions.get(record, ())):
            dimensions[record] = off_grid.dimensions(array.shape)
    return replace(frame, dimensions=dimensions)


def _directions_of(frame: Frame) -> tuple[tuple[float, ...], ...]:
    components = (np.ravel(frame.arrays.get(path, ())).tolist() for path in DIRECTIONS)
    return tuple(zip(*components, strict=False))


def with_arrays(source: DataContract, chain: Sequence[Transform]) -> DataContract:
    """Add the meaning of the arrays that a chain makes from a source."""
    arrays: dict[str, ArrayMeaning] = {}
    contract = replace(source, arrays=arrays)
    for stage in chain:
        if supports(stage, DescribesArrays):
            arrays |= stage.describe_arrays(contract)
            continue
        channels = contract.channels([*stage.needs(), *abilities.taken_arrays(stage)])
        directions = source.directions[stage.detector :] if supports(stage, HasDetector) else ()
        arrays |= dict.fromkeys(stage.makes(), ArrayMeaning(channels, *directions[:1]))
    return contract


def cloud_columns(source: DataContract, chain: Sequence[Transform], cloud: str) -> CloudColumns:
    """Return the columns of a cloud, if the stage that makes it says what they are."""
    makers = [stage for stage in chain if cloud in stage.makes() and not abilities.augments(stage)]
    if not makers or not supports(makers[-1], DescribesArrays):
        return CloudColumns()
    meaning = makers[-1].describe_arrays(source).get(cloud)
    return CloudColumns(meaning.channels if meaning else ())


def spectrum_units(source: DataContract, chain: Sequence[Transform]) -> SpectrumUnits:
    """Return the frequencies of a chain's spectra, and their intensities if these share a unit."""
    intensities, units = {}, set()
    for stage in (stage for stage in chain if isinstance(stage, LogSpectrum)):
        for quantity in (source.components[path] for path in source.components_of(stage.record)):
            intensities[stage.name] = partial(stage.intensity, stored_si=quantity.scale or 1.0)
            units.add(quantity.unit)
    if len(units) != 1:
        return SpectrumUnits(source.frequencies)
    unit = units.pop()
    return SpectrumUnits(source.frequencies, intensities, "J s" if unit == ACTION_TEXT else unit)


def with_known_units(chain: Sequence[Transform], model: DataContract) -> list[Transform]:
    """Return a chain whose stages convert to a model's `unitSI`, as far as they can."""
    stages = []
    for stage in chain:
        paths = [path for record in stage.needs() for path in model.components_of(record)]
        scales = {model.components[path].scale for path in paths}
        scale = scales.pop() if len(scales) == 1 else None
        stages.append(stage.with_unit(scale) if scale and supports(stage, AdoptsUnit) else stage)
    return stages


def with_known_detectors(frame: Frame, chain: Sequence[Transform], model: DataContract) -> Frame:
    """Put a frame's detectors into the model's order, as far as it has them."""
    found = _directions_of(frame) if model.directions else ()
    order = [
        next((i for i, own in enumerate(found) if is_same_direction(own, known)), 0)
        for known in model.directions
    ]
    if not found or order == [*range(len(order))]:
        return frame
    records = {r for stage in chain if supports(stage, HasDetector) for r in stage.needs()}
    arrays = dict(frame.arrays)
    for path, array in frame.arrays.items():
        if path in DIRECTIONS or (is_available(path, records) and array.ndim > 1):
            by_rank = array.ndim == 3 and array.shape[2] > 1
            arrays[path] = array.take(order, axis=int(by_rank))
    return replace(frame, arrays=arrays)


class ContractCheck:
    """Compares each description of a source with the contract, and warns once of each doubt.

    Args:
        chain: The transforms, in order.
        contract: That of a trained model. What it lacks is taken from the first data that has it.
        where: Starts each warning.
        relative_positions: Whether the model sees a mesh's place only through its channels.
        trains: Whether the model is trained on the data.

    Attributes:
        contract: The contract so far. It is another object after each change.
    """

    def __init__(
        self,
        chain: Sequence[Transform],
        contract: DataContract | None = None,
        where: str = "",
        *,
        relative_positions: bool = False,
        trains: bool = False,
    ) -> None:
        self._chain = chain
        self._where = where
        self._relative_positions = relative_positions
        self._trains = trains
        self.contract = contract or DataContract()
        known = {"interval": self.contract.interval, "mesh region": self.contract.region}
        self._inferred = {topic for topic, value in known.items() if not value}  # from all data
        self._accepted: DataContract | None = None  # the latest
        self._warned: set[str] = set()

    def refusal(self, data: DataContract, *, first: bool) -> str:
        """Return why data does not fit, or "". The `first` output of a simulation has not moved.

        Raises:
            ConfigError: The model takes the time, which counts from another date.
        """
        if data == self._accepted:
            return ""
        self._check_date(data)
        found = differences(self.contract, data, moved=not first, trains=self._trains)
        found = [difference for difference in found if difference.topic not in self._inferred]
        if refusal := self.judge([*self._other_scales(data), *found, *self._parameters(data)]):
            return refusal
        self._accepted = data
        merged = with_arrays(self.contract.including(data), self._chain)
        if any(difference.topic == SPACING for difference in found):
            merged = replace(merged, fixed_spacing=False)
        labels = (one.label for one in merged.channels(merged.arrays))
        if self._relative_positions and not any("/position" in label for label in labels):
            merged = replace(merged, region=())
        if merged != self.contract:
            self.contract = merged
        return ""

    def judge(self, found: Sequence[Difference]) -> str:
        """Return the first difference that rules data out. Without one, warn and return ""."""
        refusal = next((difference.text for difference in found if not difference.doubt), "")
        for topic, text, doubt in () if refusal else found:
            if topic not in self._warned:
                self._warned.add(topic)
                log.warning("%s%s. %s", self._where, text, doubt)
        return refusal

    def _check_date(self, data: DataContract) -> None:
        known = self.contract.date
        if known and data.date not in ("", known) and TIME in data.channels(data.arrays):
            raise ConfigError(
                f"{self._where}The times count from {data.date}, but the model takes the time "
                f"since {known}. Set source.layout.since to '{known}' for all data."
            )

    def _other_scales(self, data: DataContract) -> Iterable[Difference]:
        """A stage that could convert its records, but has no unit, would mix their scales."""
        stages = (stage for stage in self._chain if supports(stage, AdoptsUnit))
        for path in (p for one in stages for r in one.needs() for p in data.components_of(r)):
            found = data.components[path].scale
            known = self.contract.components.get(path, data.components[path]).scale
            if known and found and not math.isclose(known, found, rel_tol=TOLERANCE):
                text = f"'{path}' has the unitSI {found:g}, but the model uses {known:g}"
                yield Difference("", f"{text}. Set the transform's unit_si to convert both")

    def _parameters(self, data: DataContract) -> Iterable[Difference]:
        """An output may omit parameters, but must not have others in their place."""
        known, found = self.contract.parameters, data.parameters
        is_other = {*known} - {*found} and {*found} - {*known}
        if is_other and takes_other_parameters(self._chain, known, found):
            yield Difference(
                "", f"It has the parameters {[*found]}, but the model takes {[*known]}"
            )


def takes_other_parameters(
    chain: Sequence[Transform], first: Sequence[str], second: Sequence[str]
) -> bool:
    """Return whether a chain makes other arrays from two lists of a source's parameters."""
    stages = (stage for stage in chain if supports(stage, NamesParameters))
    return any(stage.with_names(first) != stage.with_names(second) for stage in stages)

"""The radiation that a box emits, as a logarithmic spectrum."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from workflow.data.plugins import MAX_SIZE, at_most
from workflow.data.types import Array, Box, Frame, Unit
from workflow.errors import INIT_ADVICE, ConfigError, DataError
from workflow.streams.openpmd.schema import DETECTOR_DIRECTION, DETECTOR_FREQUENCY

Float64 = NDArray[np.float64]

PAIR = ("_Re", "_Im")  # endings of the real and imaginary part of one component


@dataclass(frozen=True, kw_only=True)
class LogSpectrum:
    """Compute ln(scale * sum over components |A|^2 + floor) for one direction.

    `record` is one of
    * complex components "<record>/x", y, z, each (ranks, directions, frequencies), the rank being
      the box, or that box's part of it (PIConGPU's Amplitude_distributed);
    * pairs "<record>/x_Re", "x_Im", ..., each (directions, frequencies, 1) (PIConGPU's Amplitude);
    * a real array, which counts as |A|^2 already, down to (frequencies,).

    The sum is scaled in float64 because amplitudes exceed the range of float32. The default scale
    and floor give the published transform (Kelling et al., IPDPS 2025).

    Attributes:
        frequencies: Number of frequencies that the simulation writes.
        record: Name of the radiation record.
        direction: Index of the observation direction.
        scale: Factor applied to |A|^2.
        floor: Level at which the spectrum flattens; ln 1e-9 = -20.7.
        name: Name of the output array, (frequencies,) float32.
        end_frequency: Keep only the frequencies before this index, such as those that no numerical
            cutoff affects.
        unit_si: The `unitSI` to which |A|^2 is converted first. As in PIConGPU, `unitSI` applies to
            |A|^2, and differs between simulations. By default a run uses the values as they are
            stored, and refuses those in a second unit. A trained model converts them.
    """

    frequencies: int
    record: str = "Amplitude_distributed"
    direction: int = 0
    scale: float = 1.0
    floor: float = 1e-9
    name: str = "spectrum"
    end_frequency: int | None = None
    unit_si: float | None = None

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "frequencies", "direction")
        if self.frequencies < 1:
            raise ConfigError(f"LogSpectrum.frequencies must be >= 1, got {self.frequencies}.")
        if self.direction < 0:
            raise ConfigError(f"LogSpectrum.direction must be >= 0, got {self.direction}.")
        if self.end_frequency is not None and not 1 <= self.end_frequency <= self.frequencies:
            raise ConfigError(
                f"LogSpectrum.end_frequency must be an index from 1 to {self.frequencies}, got "
                f"{self.end_frequency}."
            )
        positive = {"scale": self.scale, "floor": self.floor, "unit_si": self.unit_si}
        for name, value in positive.items():
            if value is not None and not 0 < value < np.inf:
                raise ConfigError(f"LogSpectrum.{name} must be a positive number, got {value}.")
        if not self.record or not self.name:
            raise ConfigError(
                f"LogSpectrum requires a record and a name, got {self.record!r}, {self.name!r}."
            )

    @property
    def detector(self) -> int:
        """The index of its direction in the stream's `DetectorDirection`."""
        return self.direction

    @property
    def converts_units(self) -> Literal["to SI", "never"]:
        return "never" if self.unit_si is None else "to SI"

    def with_unit(self, trained: float) -> LogSpectrum:
        """See `workflow.data.abilities.transform_abilities.AdoptsUnit`."""
        return dataclasses.replace(self, unit_si=self.unit_si or trained)

    def needs(self) -> tuple[str, ...]:
        return (self.record,)

    def optional(self) -> tuple[str, ...]:
        return DETECTOR_DIRECTION, DETECTOR_FREQUENCY  # for the model's contract

    def makes(self) -> Mapping[str, tuple[int, ...]]:
        return {self.name: (self.end_frequency or self.frequencies,)}

    def units(self) -> Mapping[str, str]:
        unit = "as in the stream" if self.unit_si is None else f"/ ({self.unit_si:g} in SI units)"
        squares = f"|{self.record}|^2 {unit}"
        return {self.name: f"ln({self.scale:g} {squares} + {self.floor:g})"}

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        total: Float64 = np.zeros(self.frequencies)  # (frequencies,)
        for path in amplitude_paths(frame.arrays, self.record):
            line = self._line(path, frame.arrays[path], frame.box)
            squares = squared_magnitude(line, amplitude=path.endswith(PAIR))
            total += self._conversion(frame, path) * squares
        spectrum = np.log(self.scale * total[: self.end_frequency] + self.floor).astype(np.float32)
        return dataclasses.replace(frame, arrays={**frame.arrays, self.name: spectrum})

    def intensity(self, spectrum: Array, stored_si: float = 1.0) -> Float64:
        """Return |A|^2 in SI units from a result of this stage, given the stream's `unitSI`."""
        squares = (np.exp(spectrum.astype(np.float64)) - self.floor).clip(0) / self.scale
        return np.asarray(squares * (self.unit_si or stored_si))

    def _conversion(self, frame: Frame, path: str) -> float:
        if self.unit_si is None:
            return 1.0
        return frame.units.get(path, Unit(si=1.0)).si / self.unit_si

    def _line(self, path: str, array: Array, box: Box) -> Array:
        line = select_direction(
            path, select_box(path, array, box, self.frequencies), self.direction
        )
        if line.shape != (self.frequencies,):
            raise DataError(
                f"{path} must have {self.frequencies} frequencies, got shape {array.shape}. "
                "Set LogSpectrum.frequencies to what the simulation writes."
            )
        return line


def amplitude_paths(arrays: Mapping[str, Array], record: str) -> list[str]:
    """Return the paths of the arrays whose squares sum to |A|^2."""
    paths = sorted(p for p in arrays if p == record or p.startswith(record + "/"))
    if not paths:
        raise DataError(f"{record}: not in the frame. Have the simulation write it. {INIT_ADVICE}")
    for stem in {p[:-3] for p in paths if p.endswith(PAIR)}:
        if stem + "_Re" not in arrays or stem + "_Im" not in arrays:
            raise DataError(
                f"{stem} needs both {stem}_Re and {stem}_Im, but the frame has only one."
            )
    return paths


def select_box(path: str, array: Array, box: Box, frequencies: int) -> Array:
    """Return a box's slice. An array without a rank axis already belongs to that box."""
    if array.ndim != 3:
        return array
    if array.shape[1:] == (frequencies, 1):  # (directions, frequencies, 1)
        only: Array = array[..., 0]
        return only
    row = 0 if len(array) == 1 else box.index
    if row >= len(array):
        raise DataError(
            f"{path} must have one row per box, got {len(array)} rows and box {box.index}. "
            "Ranks and boxes do not match: write one patch per rank."
        )
    part: Array = array[row]
    return part


def select_direction(path: str, array: Array, direction: int) -> Array:
    """Return the spectrum in one direction, (frequencies,)."""
    if array.ndim != 2:
        return array
    if direction >= len(array):
        raise DataError(
            f"{path}: direction {direction} is out of range for {len(array)} directions. Set "
            "LogSpectrum.direction to a valid index."
        )
    line: Array = array[direction]
    return line


def squared_magnitude(values: Array, *, amplitude: bool) -> Float64:
    """Return |A|^2 in float64. Real values count as already squared unless `amplitude`."""
    if np.iscomplexobj(values):
        wide = values.astype(np.complex128)
        return np.square(wide.real) + np.square(wide.imag)
    real: Float64 = values.astype(np.float64)
    return np.square(real) if amplitude else real

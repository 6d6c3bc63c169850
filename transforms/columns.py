"""Select per-particle record components as features, by name."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from transforms.records import real_particle_si, weighting_of
from workflow.data.contract import ArrayMeaning, DataContract
from workflow.data.contract.particle_names import WEIGHTS
from workflow.data.types import Frame
from workflow.errors import ConfigError

OFFSETS = {f"position/{axis}": f"positionOffset/{axis}" for axis in "xyzr"}


@dataclass(frozen=True, kw_only=True)
class Columns:
    """Build an array with one column per record component, per physical particle in SI units.

    Attributes:
        species: Particle species.
        records: Components without the species, such as "position/x", "momentum/t" or "weighting".
        add_offset: Add `positionOffset` to the position along x, y, z and r. Other components,
            such as a beam's "position/t", always stay relative to their offset.
        name: Name of the output array, (n, len(records)) float32.
    """

    converts_units = "to SI"

    species: str = "e"
    records: tuple[str, ...]
    add_offset: bool = True
    name: str = "particles"

    def __post_init__(self) -> None:
        if not self.species or not self.name:
            raise ConfigError(
                f"Columns requires a species and a name, got {self.species!r}, {self.name!r}."
            )
        if not self.records or not all(self.records):
            raise ConfigError(
                "Columns.records must list components such as 'position/x', got "
                f"{list(self.records)}."
            )

    def needs(self) -> tuple[str, ...]:
        return tuple(f"{self.species}/{record}" for record in self.records)

    def optional(self) -> tuple[str, ...]:
        records = [*WEIGHTS]
        if self.add_offset and OFFSETS.keys() & self.records:
            records.append("positionOffset")
        return tuple(f"{self.species}/{r}" for r in records if r not in self.records)

    def makes(self) -> Mapping[str, tuple[int, ...]]:
        return {self.name: (-1, len(self.records))}

    def units(self) -> Mapping[str, str]:
        return {self.name: f"{', '.join(self.records)} [SI]"}

    def describe_arrays(self, source: DataContract) -> Mapping[str, ArrayMeaning]:
        return {self.name: ArrayMeaning(source.channels(self.needs()))}

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        weighting = weighting_of(frame, self.species)
        columns = []
        for record in self.records:
            column = real_particle_si(frame, f"{self.species}/{record}", weighting)
            offset = f"{self.species}/{OFFSETS.get(record, '')}"
            if self.add_offset and offset in frame.arrays:
                column += real_particle_si(frame, offset, weighting)
            columns.append(column)
        made = np.stack(columns, axis=1).astype(np.float32)
        return dataclasses.replace(frame, arrays={**frame.arrays, self.name: made})

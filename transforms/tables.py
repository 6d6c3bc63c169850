"""Transforms for a table of states before and after a local step.

A simulation writes it as the species "before" and "after", with one row for each state. A sample's
arrays are (channels, rows) in SI units, so a model takes the rows for the cells of a grid.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from transforms import meshes
from transforms.fields import autoregressive_stage
from transforms.records import real_particle_si
from workflow.data.abilities import transform_abilities as abilities
from workflow.data.contract import ArrayMeaning, Channel, DataContract
from workflow.data.plugins import MAX_PARTICLES, at_most
from workflow.data.protocols import Transform
from workflow.data.types import Array, Dropped, Frame
from workflow.data.windows.steps import AFTER, BEFORE, INPUT, TARGET
from workflow.errors import ConfigError, DataError


@dataclass(frozen=True, kw_only=True)
class Table:
    """Pair the states before a local step ("input") with those after it ("target").

    Rows with a value that is not finite are left out.

    Attributes:
        records: The columns to predict, which both tables have.
        given: Further columns of "before", such as a pressure or the length of the step.
        rows: Draw so many rows of each output, and repeat those of a shorter one. None keeps all,
            as a trained model does.
    """

    reads_only_needs = True
    has_fields = True
    converts_units = "to SI"
    augments = False

    records: tuple[str, ...]
    given: tuple[str, ...] = ()
    rows: int | None = 1024

    def __post_init__(self) -> None:
        names = [*self.records, *self.given]
        if not self.records or len({*names}) < len(names):
            raise ConfigError(f"Table needs one or more records, each named once, got {names}.")
        at_most(self, MAX_PARTICLES, "rows")
        if self.rows is not None and self.rows < 1:
            raise ConfigError(f"Table.rows must be at least 1, got {self.rows}.")

    @property
    def _inputs(self) -> list[str]:
        return [f"{BEFORE}/{name}" for name in (*self.records, *self.given)]

    @property
    def _targets(self) -> list[str]:
        return [f"{AFTER}/{name}" for name in self.records]

    def needs(self) -> tuple[str, ...]:
        return (*self._inputs, *self._targets)

    def makes(self) -> Mapping[str, None]:
        return {INPUT: None, TARGET: None}

    def units(self) -> Mapping[str, str]:
        return dict.fromkeys(self.makes(), f"{', '.join(self.records)} in SI units")

    def one_step(self) -> Table:
        """Return the stage that makes the samples of a trained model."""
        return replace(self, rows=None)

    def defaults(self, chain: Sequence[Transform]) -> dict[str, Any]:
        use = "transforms.channel_normaliser:ChannelNormaliser"
        normaliser = {"use": use, "arrays": [INPUT, TARGET], "history": input_frames(chain)}
        return {"transforms.normaliser": normaliser}

    def describe_arrays(self, source: DataContract) -> Mapping[str, ArrayMeaning]:
        def meaning(records: Sequence[str]) -> ArrayMeaning:
            channels = source.channels(records)
            return ArrayMeaning(tuple(Channel(_column(path), unit) for path, unit in channels))

        return {INPUT: meaning(self._inputs), TARGET: meaning(self._targets)}

    def channel_names(self, frame: Frame) -> list[str]:
        return [*map(_column, _paths(frame, self._targets))]

    def input_names(self, frame: Frame) -> list[str]:
        """Return a label for each channel of "input"."""
        return [*map(_column, _paths(frame, self._inputs))]

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame | Dropped:
        inputs, targets = _paths(frame, self._inputs), _paths(frame, self._targets)
        if [*map(_column, inputs[: len(targets)])] != [*map(_column, targets)]:
            raise DataError(f"'{BEFORE}' and '{AFTER}' differ in the columns of {self.records}.")
        lengths = sorted({len(frame.arrays[path]) for path in inputs + targets})
        if len(lengths) > 1:
            raise DataError(f"'{BEFORE}' and '{AFTER}' must have one length, got {lengths} rows.")
        values = np.stack([real_particle_si(frame, path, None) for path in inputs + targets])
        rows = np.flatnonzero(np.isfinite(values).all(axis=0))
        if not len(rows):
            reason = "the table has no row of finite values"
            return Dropped(key=frame.key, by="Table", reason=reason, kind="empty")
        if self.rows is not None:
            rows = np.resize(rng.permutation(rows), self.rows)
        both = meshes.narrowed([(values[:, rows], 1.0)])
        made = {INPUT: both[: len(inputs)], TARGET: both[len(inputs) :]}
        return replace(frame, arrays={**frame.arrays, **made})


@dataclass(frozen=True, kw_only=True)
class Rows:
    """Keep some random rows of a `Table`. In `replay.augment`, a batch then mixes many outputs.

    Attributes:
        count: Their number.
    """

    has_fields = True
    augments = True

    count: int

    def __post_init__(self) -> None:
        at_most(self, MAX_PARTICLES, "count")
        if self.count < 1:
            raise ConfigError(f"Rows.count must be at least 1, got {self.count}.")

    def needs(self) -> tuple[str, ...]:
        return ()

    def makes(self) -> Mapping[str, None]:
        return {}

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame:
        return replace(frame, arrays=self.drawn(frame.arrays, rng))

    def drawn(self, arrays: Mapping[str, Array], rng: np.random.Generator) -> dict[str, Array]:
        """Return the arrays of a sample, or those of many samples at once, with fewer rows."""
        *samples, _, length = arrays[TARGET].shape
        rows = rng.integers(length, size=(*samples, 1, self.count))
        kept = {name: np.take_along_axis(arrays[name], rows, -1) for name in (INPUT, TARGET)}
        return {**arrays, **kept}


def has_table(chain: Sequence[Transform]) -> bool:
    """Return whether a chain has a `Table`, and no later stage that may change what it means."""
    for stage in reversed(chain):
        if isinstance(stage, Table):
            return True
        is_check = abilities.supports(stage, abilities.HasWindows)  # which a run appends
        if not (abilities.augments(stage) or abilities.has_fields(stage) or is_check):
            break
    return False


def input_frames(chain: Sequence[Transform]) -> int:
    """Return the number of earlier states of "target" with which a chain's "input" begins."""
    step = autoregressive_stage(chain)
    return step.history if step else int(has_table(chain))


def _paths(frame: Frame, records: Sequence[str]) -> list[str]:
    """Return their components, in the order of the channels."""
    paths = sorted(frame.arrays)
    return [path for record in records for path in paths if f"{path}/".startswith(f"{record}/")]


def _column(path: str) -> str:
    return path.partition("/")[2]

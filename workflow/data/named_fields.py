"""Relate the channels of a model's array to the named fields of its simulation."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import Any, NamedTuple

import numpy as np

from workflow.data.contract.description import DataContract
from workflow.data.types import Array
from workflow.data.windows.rollout import library_of
from workflow.data.windows.steps import BEFORE
from workflow.errors import DataError


class Record(NamedTuple):
    """Consecutive channels that the simulation has under one name.

    Attributes:
        name: That name.
        components: Their names, or none if it is a single channel.
        channels: Their place in the array.
        factors: Each one's factor from the simulation's unit to SI, or None if all are 1.
    """

    name: str
    components: Sequence[str]
    channels: slice
    factors: Array | None


class NamedFields:
    """The records in some channels of a model's data.

    Attributes:
        records: In the order of the channels.
        axes: The number of axes of the grid. Rows of a table count as one, as does a single cell.
        is_table: Whether the cells are rows.
        is_cell: Whether the state has no grid.

    Raises:
        DataError: The simulation's own unit of a channel is unknown.
    """

    def __init__(self, contract: DataContract, labels: Sequence[str]) -> None:
        grid = next(iter(contract.dimensions.values()), ())
        self.is_table = not grid
        self.is_cell = [axis.size for axis in grid] == [1]
        self.axes = len(grid) or 1
        self.records: list[Record] = []
        first = 0
        for name, group in groupby(labels, lambda label: label.partition("/")[0]):
            own = [*group]
            factors = np.array([self._factor(contract, label) for label in own])
            components = [label.partition("/")[2] for label in own if "/" in label]
            channels = slice(first, first + len(own))
            self.records.append(
                Record(name, components, channels, None if (factors == 1).all() else factors)
            )
            first += len(own)

    def _factor(self, contract: DataContract, label: str) -> float:
        path = f"{BEFORE}/{label}" if self.is_table else label
        quantity = contract.components.get(path)
        if quantity is None or (quantity.unit and path not in contract.factors):
            raise DataError(
                f"The model does not know how its simulation stores '{label}'. Use an array of "
                "all channels in SI units."
            )
        return contract.factors.get(path, 1.0)

    @property
    def has_columns(self) -> bool:
        """Whether the components of a record are its last axis, instead of preceding the grid."""
        return self.is_table or self.is_cell

    def split(self, array: Any) -> dict[str, Any]:
        """Return the records of an array or a tensor (..., channels, *grid), in their own units."""
        library = library_of(array)
        if self.is_cell:
            array = array[..., 0]
        axis = -1 if self.is_cell else -1 - self.axes
        by_channel = library.moveaxis(array, axis, -1)
        fields = {}
        for name, components, channels, factors in self.records:
            values = by_channel[..., channels]
            if factors is not None:
                values = values / library.asarray(factors, dtype=array.dtype, device=array.device)
            if not components:
                values = values[..., 0]
            elif not self.has_columns:
                values = library.moveaxis(values, -1, axis)
            fields[name] = values
        return fields

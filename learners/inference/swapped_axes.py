"""The shapes that a field of the training has if its axes are listed in another order.

A Fortran or MATLAB program easily passes such a shape with the memory of the right one. A network
that accepts any grid would then compute on scrambled cells.
"""

from __future__ import annotations

from itertools import permutations

from workflow.data.contract import DataContract

Grid = tuple[int, ...]


def swapped_grids(sample: Grid, contract: DataContract) -> list[Grid]:
    """Return the other orders of the axes of a sample's grid, and of the whole grid."""
    wholes = (
        tuple(axis.size for axis in reversed(axes) if axis.size)  # a contract lists x first
        for axes in contract.dimensions.values()
    )
    known = {sample, *(grid for grid in wholes if len(grid) == len(sample))}
    return sorted({other for grid in known for other in permutations(grid)} - known)

"""Compiled current deposition and relocation for particles that leave their cell.

Units, arrays and the Esirkepov scheme are as in `producers.solver.kernels`.
"""

# mypy: disable-error-code="no-untyped-def, no-untyped-call, untyped-decorator"

from __future__ import annotations

import numpy as np
from numba import njit

from producers.solver.layout import (
    DOWN,
    N1,
    N2,
    ROW_Z,
    U_CHANGES,
    U_FLOW,
    U_LANES,
    U_NEW,
    U_OLD,
    U_WAY,
    U_WEIGHTS,
    U_WIDE,
    UP,
    WITHIN,
)
from producers.solver.splines import ONE, TWO, ZERO, reach
from producers.solver.vectors import add_flow, add_shape, add_up, put_shape


@njit(error_model="numpy", forceinline=True)
def window(cell, order):
    """Return the half-open range of wide-stencil nodes touched by a move of `cell` cells."""
    nodes, _, _, _ = reach(order)
    return np.uintp(1 + min(cell, 0)), np.uintp(1 + nodes + max(cell, 0))


@njit(error_model="numpy", nogil=True, fastmath={"contract"})
def deposit_wide(work, current, k, j, i, my, mz, amount, twelfth, way, order, depth):
    """Deposit the current of one cell-crossing particle on the wide stencil.

    Args:
        my, mz: Cells moved along y and z.
        twelfth: 1/12 in the precision of the data.
        way: Displacement along z, which gives the out-of-plane current in 2D.
    """
    _, height, rows, columns = current.shape
    line = np.uintp(columns)
    layer = np.uintp(rows) * line
    volume = np.uintp(height) * layer
    low, high = window(my, order)
    _, first, _, _ = reach(order)
    origin = k * layer + (j + np.uintp(first - 1)) * line + i + np.uintp(first - 1)
    if len(depth) == 0:
        passed, out = ZERO * amount, amount * way
        for b in range(low, high):
            mean_y, change_y = work[U_WEIGHTS + U_WIDE + b], work[U_CHANGES + U_WIDE + b]
            at = origin + b * line
            add_flow(current, at, work, amount * mean_y, order)
            passed -= amount * change_y
            if b + N1 < high:
                add_shape(current, at + volume, work, passed, ZERO * passed, order)
            factor = out * change_y * twelfth
            add_shape(current, at + N2 * volume, work, out * mean_y, factor, order)
        return
    near, far = window(mz, order)
    _, first, _, _ = reach(depth)
    origin += np.uintp(first - 1) * layer
    for b in range(low, high):
        mean_y, change_y = work[U_WEIGHTS + U_WIDE + b], work[U_CHANGES + U_WIDE + b]
        passed = ZERO * amount
        for c in range(near, far):
            mean_z, change_z = work[U_WEIGHTS + N2 * U_WIDE + c], work[U_CHANGES + N2 * U_WIDE + c]
            at = origin + c * layer + b * line
            factor = amount * (mean_y * mean_z + twelfth * change_y * change_z)
            add_flow(current, at, work, factor, order)
            if c + N1 < far:
                passed -= amount * change_z
                factor = passed * change_y * twelfth
                add_shape(current, at + N2 * volume, work, passed * mean_y, factor, order)
    for c in range(near, far):
        mean_z, change_z = work[U_WEIGHTS + N2 * U_WIDE + c], work[U_CHANGES + N2 * U_WIDE + c]
        passed = ZERO * amount
        for b in range(low, high - N1):
            passed -= amount * work[U_CHANGES + U_WIDE + b]
            at = origin + c * layer + b * line
            factor = passed * change_z * twelfth
            add_shape(current, at + volume, work, passed * mean_z, factor, order)


@njit(error_model="numpy", forceinline=True)
def split_coordinate(x):
    """Split a coordinate into (cells moved, in-cell position), never rounding the latter to 1."""
    cell = np.floor(x)
    inside = x - cell
    if inside >= ONE:
        return np.int64(cell) + 1, ZERO * inside
    return np.int64(cell), inside


@njit(error_model="numpy", forceinline=True)
def wrap_periodic(n, size):
    """Wrap index n along a periodic axis."""
    return n + size if n < 0 else (n - size if n >= size else n)


@njit(error_model="numpy", forceinline=True)
def within_one_cell(work, lane, depth):
    """Return whether a particle moved no further than an adjacent cell; False for NaN."""
    x, y, z = work[U_NEW + lane], work[U_NEW + lane + U_LANES], work[U_NEW + lane + N2 * U_LANES]
    near = (x >= -ONE) & (x < TWO) & (y >= -ONE) & (y < TWO)
    return near & ((len(depth) == 0) | ((z >= -ONE) & (z < TWO)))


@njit(error_model="numpy", forceinline=True)
def move(work, lane, depth):
    """Return the cells moved along x, y and z, and the position in the new cell."""
    new = U_NEW + lane
    mx, x = split_coordinate(work[new])
    my, y = split_coordinate(work[new + U_LANES])
    mz, z = 0, work[new + N2 * U_LANES]
    if len(depth):
        mz, z = split_coordinate(z)
    return (mx, my, mz), (x, y, z)


@njit(error_model="numpy", forceinline=True)
def deposit_crossing(work, lane, current, k, j, i, way, amount, twelfth, order, depth):
    """Deposit the current of a particle that moves by `way` cells."""
    old, new = U_OLD + lane, U_NEW + lane
    put_shape(work, U_WEIGHTS, U_CHANGES, work[old], work[new], order)
    add_up(work, U_FLOW, U_CHANGES, order)
    at, changes = U_WEIGHTS + U_WIDE, U_CHANGES + U_WIDE
    put_shape(work, at, changes, work[old + U_LANES], work[new + U_LANES], order)
    if len(depth):
        at, changes = at + U_WIDE, changes + U_WIDE
        put_shape(work, at, changes, work[old + ROW_Z], work[new + N2 * U_LANES], depth)
    z = work[U_WAY + lane]
    deposit_wide(work, current, k, j, i, way[1], way[2], amount, twelfth, z, order, depth)


@njit(error_model="numpy", forceinline=True)
def target(x, y, z, way, grid):
    """Return (mover buffer, cell in the receiving slab) for a particle leaving cell x, y, z."""
    x, y, z = np.int64(x) + way[0], np.int64(y) + way[1], np.int64(z) + way[2]
    planes, rows, columns, rows_below, rows_above = grid
    side, height = WITHIN, rows
    if y < 0:
        side, height, y = DOWN, rows_below, rows_below - 1
    elif y >= rows:
        side, height, y = UP, rows_above, 0
    return side, np.uintp(
        (wrap_periodic(z, planes) * height + y) * columns + wrap_periodic(x, columns)
    )

"""Compiled routines that store a slab's particles by cell, with spare capacity in each.

See `producers.solver.kernels` for the layout (block, first, count). If a cell would overflow, the
slab's particles are copied to a second store with a new layout (`allocate_cells`, `relocate`).
"""

# mypy: disable-error-code="no-untyped-def, no-untyped-call, untyped-decorator"

from __future__ import annotations

from math import ceil, sqrt

import numpy as np
from numba import njit

from producers.kernel_cache import cached_kernel
from producers.solver.layout import CACHE_LINE, LANES, N1, U_LANES
from producers.solver.vectors import prefetch

AHEAD = 8  # prefetch distance, in movers


@njit(error_model="numpy", forceinline=True)
def lane_of(start, m, size):
    """Return the index of particle m in a cell whose blocks of `size` values begin at `start`."""
    return start + (m // U_LANES) * size + m % U_LANES


@njit(error_model="numpy", forceinline=True)
def prefetch_cell(block, first, count, c, size):
    """Prefetch a cell's particles, whose address the hardware cannot predict."""
    start, blocks = np.uintp(first[c]) * size, (np.uintp(count[c]) + U_LANES - N1) // U_LANES
    for at in range(start, start + blocks * size, np.uintp(CACHE_LINE // block.itemsize)):
        prefetch(block, at)


@njit(error_model="numpy", forceinline=True)
def cell_capacity(first, cell):
    """Return the number of particles that a cell can hold."""
    return np.uintp(first[cell + N1] - first[cell]) * U_LANES


@cached_kernel(error_model="numpy", nogil=True)
def blocks_with_headroom(n):
    """Return the blocks needed for n particles plus four standard deviations and a margin."""
    return (n + ceil(4.0 * sqrt(n)) + 8 + LANES - 1) // LANES


@cached_kernel(error_model="numpy", nogil=True)
def count_incoming(first, count, incoming, targets, n):
    """Add n movers to the incoming counts of their cells; return whether they all fit."""
    fits = True
    for m in range(n):
        c = np.uintp(targets[m])
        incoming[c] += np.int32(1)
        fits &= np.uintp(count[c] + incoming[c]) <= cell_capacity(first, c)
    return fits


@cached_kernel(error_model="numpy", nogil=True)
def allocate_cells(first, count, incoming):
    """Lay out all cells with headroom and return the total number of blocks."""
    used = 0
    for c in range(count.size):
        first[c] = used
        used += blocks_with_headroom(count[c] + incoming[c])
    first[count.size] = used
    return used


@cached_kernel(error_model="numpy", nogil=True)
def relocate(block, first, count, width, new_block, new_first):
    """Copy all particles to another layout."""
    size = np.uintp(width) * U_LANES
    for c in range(count.size):
        blocks = (np.uintp(count[c]) + U_LANES - N1) // U_LANES
        of, to = np.uintp(first[c]) * size, np.uintp(new_first[c]) * size
        for n in range(blocks * size):
            new_block[to + n] = block[of + n]


@njit(error_model="numpy", forceinline=True)
def next_slot(first, count, cell, width):
    """Return the index of a cell's next free particle slot."""
    c = np.uintp(cell)
    size = np.uintp(width) * U_LANES
    return lane_of(np.uintp(first[c]) * size, np.uintp(count[c]), size)


@cached_kernel(error_model="numpy", nogil=True)
def insert(block, first, count, incoming, width, targets, numbers, n):
    """Insert n movers into their cells, which must have enough capacity."""
    for m in range(n):
        soon = next_slot(first, count, targets[min(m + AHEAD, n - 1)], width)
        for q in range(numbers.shape[1]):
            prefetch(block, soon + np.uintp(q) * U_LANES)
        c = np.uintp(targets[m])
        at = next_slot(first, count, c, width)
        for q in range(numbers.shape[1]):
            block[at + np.uintp(q) * U_LANES] = numbers[m, q]
        count[c] += np.int32(1)
        incoming[c] = np.int32(0)


@cached_kernel(error_model="numpy", nogil=True)
def read(block, first, count, width, cells, numbers):
    """Copy out all particles by cell: cell indices (n,) and block rows (width, n)."""
    size = np.uintp(width) * U_LANES
    p = 0
    for c in range(count.size):
        for m in range(np.uintp(count[c])):
            at = lane_of(np.uintp(first[c]) * size, m, size)
            cells[p] = c
            for q in range(numbers.shape[0]):
                numbers[q, p] = block[at + np.uintp(q) * U_LANES]
            p += 1


@cached_kernel(error_model="numpy", nogil=True)
def pack(block, first, count, width, grid, first_row, mass, rows, out_cells, out_floats):
    """Copy a species to openPMD output arrays and return the particle count.

    Args:
        grid: (planes, rows, columns) of the slab.
        rows: (kind, block row) for each row of `out_floats`. Kind 0 is an in-cell position. Kind 1
            is u m/m_e, the momentum of a macro-particle in units of w m_e c.
        out_cells: Receives the cell indices x, y(, z), (d, n) int32.
        out_floats: Receives the selected rows as float32.
    """
    below_one = np.float32(0.99999994)  # the rounding to float32 must not leave the cell
    height, columns = grid[1], grid[2]
    size = np.uintp(width) * U_LANES
    p = 0
    for c in range(count.size):
        x, y, z = c % columns, (c // columns) % height, c // (columns * height)
        for m in range(np.uintp(count[c])):
            at = lane_of(np.uintp(first[c]) * size, m, size)
            out_cells[0, p], out_cells[1, p] = x, y + first_row
            if out_cells.shape[0] == 3:
                out_cells[2, p] = z
            for q in range(rows.shape[0]):
                number = block[at + np.uintp(rows[q, 1]) * U_LANES]
                if rows[q, 0] == 0:
                    out_floats[q, p] = min(np.float32(number), below_one)
                else:
                    out_floats[q, p] = np.float32(number * mass)
            p += 1
    return p

"""Compiled inner loop of the particle-in-cell solver: push, deposition and cell crossing.

Units: time in dt, positions in cells, u = gamma beta, E and B in m_e c / (e dt), current in units
of E per dt. Field arrays are (components, z, y, x) and carry GUARD cells on both sides of y and x,
and of z in three dimensions; in two z has one plane and no guard.

Particles are stored by cell in blocks of LANES. `first[c]` is the first block of cell c (ordered z,
y, x, with x fastest), `count[c]` is its particle count, and it owns the blocks up to `first[c +
1]`. A block has `width` rows of LANES values: in-cell x, y, then ux, uy, uz, then z in 3D, and
optionally the previous u. All particles of a cell use the same grid nodes, so a block is pushed and
deposited with vector instructions, and the current is summed per cell before it is added to the
grid.

A particle that leaves its cell takes the scalar path (`producers.solver.crossing`), is appended to
its new cell and is counted in `incoming[c]`, so no sorting is needed. If that cell is full or in
another slab, the particle becomes a *mover*: it waits in a buffer for `cells.insert`.

The loops are written to vectorise. Indices are np.uintp, because signed ones add wrap-around
selects. Block rows have constant offsets in one flat array, because the compiler must assume that
separate arrays alias. Blocks are processed in full, with zero weight for lanes beyond `count`.
NUMBA_SLP_VECTORIZE=1 breaks this vectorisation.

Deposition: T. Zh. Esirkepov, Comput. Phys. Commun. 135, 144 (2001). Push: J. P. Boris, Proc. 4th
Conf. Num. Sim. Plasmas (1970); A. V. Higuera & J. R. Cary, Phys. Plasmas 24, 052104 (2017).
"""

# mypy: disable-error-code="no-untyped-def, no-untyped-call, untyped-decorator"

from __future__ import annotations

import numpy as np
from numba import njit

from producers.kernel_cache import cached_kernel
from producers.solver.cells import cell_capacity, lane_of, prefetch_cell
from producers.solver.crossing import deposit_crossing, move, target, within_one_cell
from producers.solver.layout import (
    LANES,
    N0,
    N1,
    N2,
    N3,
    N4,
    N5,
    PARTS,
    ROW_UX,
    ROW_Y,
    ROW_Z,
    TOO_FAST,
    TOO_MANY,
    U_ALIVE,
    U_GUARD,
    U_LANES,
    U_NEW,
    U_NODES,
    U_OLD,
    U_PARTS,
    U_SUMS,
    U_TILE,
    WITHIN,
    WORK,
)
from producers.solver.push import deposit, gather, push, weigh
from producers.solver.splines import ONE, ZERO, reach
from producers.solver.vectors import add_four_sums, copy_alive, copy_row, lowest, outside, repeat


@njit(error_model="numpy", forceinline=True)
def load_component(work, at, fields, component, k, j, i, planes, rows, columns):
    """Copy a component's nodes from (k, j, i), PARTS times each."""
    for c in range(np.uintp(planes)):
        for b in range(np.uintp(rows)):
            for a in range(np.uintp(columns)):
                repeat(work, at, fields[component, k + c, j + b, i + a], PARTS)
                at += U_PARTS


@njit(error_model="numpy", nogil=True)
def load_fields(work, fields, k, j, i, order, depth):
    """Load the Yee-staggered nodes of all six field components around cell (k, j, i)."""
    w, wo, h, ho = reach(order)
    wz, wzo, hz, hzo = reach(depth)
    wj, wi, hj, hi = j + np.uintp(wo), i + np.uintp(wo), j + np.uintp(ho), i + np.uintp(ho)
    wk, hk = k + np.uintp(wzo), k + np.uintp(hzo)
    load_component(work, U_NODES, fields, N0, wk, wj, hi, wz, w, h)
    load_component(work, U_NODES + N1 * U_TILE, fields, N1, wk, hj, wi, wz, h, w)
    load_component(work, U_NODES + N2 * U_TILE, fields, N2, hk, wj, wi, hz, w, w)
    load_component(work, U_NODES + N3 * U_TILE, fields, N3, hk, hj, wi, hz, h, w)
    load_component(work, U_NODES + N4 * U_TILE, fields, N4, hk, wj, hi, hz, w, h)
    load_component(work, U_NODES + N5 * U_TILE, fields, N5, wk, hj, hi, wz, h, h)


@njit(error_model="numpy", forceinline=True)
def load(work, alive, block, base, keep, last, depth):
    """Load a block into `work`. With `keep`, save u in the block's rows starting at `last`."""
    for q in range(N5 + np.uintp(len(depth) > 0)):
        copy_row(work, U_OLD + q * U_LANES, block, base + q * U_LANES, LANES)
    if keep:
        for q in range(N3):
            copy_alive(block, last + q * U_LANES, work, U_OLD + ROW_UX + q * U_LANES, alive)


@njit(error_model="numpy", forceinline=True)
def store(work, alive, block, base, depth):
    """Store u at n + 1/2 and the positions at n + 1 in a block.

    `alive` is the offset of the active-lane mask in `work`. The other lanes may hold particles that
    arrived in this step and are left unchanged.
    """
    copy_alive(block, base, work, U_NEW, alive)
    copy_alive(block, base + ROW_Y, work, U_NEW + ROW_Y, alive)
    for q in range(N2, N5):
        copy_alive(block, base + q * U_LANES, work, U_OLD + q * U_LANES, alive)
    if len(depth):
        copy_alive(block, base + ROW_Z, work, U_NEW + N2 * U_LANES, alive)


@njit(error_model="numpy", nogil=True)
def push_block(work, alive, half_kick, step, order, depth, pusher):
    """Push the block in `work`: u to n + 1/2, positions to n + 1."""
    for lane in range(N0, alive, U_PARTS):
        gather(work, lane, half_kick, order, depth)
    for lane in range(N0, alive, U_PARTS):
        push(work, lane, step, depth, pusher)


@njit(error_model="numpy", nogil=True)
def deposit_block(work, alive, flags, amount, order, depth):
    """Add the current of a block's particles that stay in their cell to the partial sums."""
    for lane in range(N0, alive, U_PARTS):
        weigh(work, lane, flags + lane, amount, order, depth)
    if alive > U_PARTS:
        deposit(work, order, depth, (0, 0))
    else:
        deposit(work, order, depth, (0,))


@njit(error_model="numpy", forceinline=True)
def flush(work, at, current, component, k, j, i, planes, rows, columns):
    """Add partial sums of one component to the grid from node (k, j, i), and clear them."""
    _, height, depth, width = current.shape
    for c in range(np.uintp(planes)):
        for b in range(np.uintp(rows)):
            row = (component * np.uintp(height) + k + c) * np.uintp(depth) + j + b
            index = row * np.uintp(width) + i
            if columns > 2:
                add_four_sums(current, index, work, at)
                at += N4 * U_PARTS
                continue
            for a in range(np.uintp(columns)):
                total = ZERO * work[at]
                for part in range(U_PARTS):
                    total += work[at + part]
                    work[at + part] = ZERO
                current[component, k + c, j + b, i + a] += total
                at += U_PARTS
    return at


@njit(error_model="numpy", nogil=True)
def flush_all(work, current, k, j, i, order, depth):
    """Add the current of a cell's particles to the grid around (k, j, i)."""
    w, wo, _, _ = reach(order)
    wz, wzo, _, _ = reach(depth)
    up = max(wz - 1, 1)  # in two dimensions: the current out of the plane
    k, j, i = k + np.uintp(wzo), j + np.uintp(wo), i + np.uintp(wo)
    at = flush(work, U_SUMS, current, N0, k, j, i, wz, w, w - 1)
    at = flush(work, at, current, N1, k, j, i, wz, w - 1, w)
    flush(work, at, current, N2, k, j, i, up, w, w)


@njit(error_model="numpy", forceinline=True)
def close_gaps(block, start, high, gaps, left, width):
    """Fill the ascending `gaps` of departed particles with particles from the end of the cell."""
    size = np.uintp(width) * U_LANES
    low = N0
    while low < left:
        high -= N1
        if np.uintp(gaps[left - N1]) == high:
            left -= N1
            continue
        to, of = lane_of(start, np.uintp(gaps[low]), size), lane_of(start, high, size)
        for q in range(np.uintp(width)):
            block[to + q * U_LANES] = block[of + q * U_LANES]
        low += N1


@njit(error_model="numpy", forceinline=True)
def export_particle(to, at, apart, inside, work, lane, block, base, width, depth):
    """Write a departing particle at position `inside` to to[at], to[at + apart], and so on."""
    to[at], to[at + apart] = inside[0], inside[1]
    for q in range(N2, N5):
        to[at + q * apart] = work[U_OLD + lane + q * U_LANES]
    if len(depth):
        to[at + N5 * apart] = inside[2]
    for q in range(N5 + np.uintp(len(depth) > 0), np.uintp(width)):
        to[at + q * apart] = block[base + lane + q * U_LANES]


@cached_kernel(error_model="numpy", nogil=True)
def advance(
    block,
    first,
    count,
    incoming,
    width,
    fields,
    current,
    grid,
    targets,
    numbers,
    gone,
    half_kick,
    amount,
    step,
    keep,
    order,
    depth,
    pusher,
):
    """Push one species of a slab by one step and add its current.

    Args:
        block, first, count, incoming, width, fields, current: See the module docstring.
        grid: (planes, rows, columns, rows of the slab below, rows of the slab above).
        targets, numbers, gone: Mover buffers for this slab, the one below and the one above: target
            cells (3, size), particle data (3, size, width) and counts (3,).
        half_kick: q/m / 2 [e/m_e].
        amount: Charge of a macro-particle, in units of the current.
        step: c dt [cells].
        keep: Whether to save u(n - 1/2) in the last three rows.
        order, depth: Shape order along x and y, and along z.
        pusher: () for Boris, (0,) for Higuera-Cary.

    Returns:
        0, TOO_FAST or TOO_MANY.
    """
    planes, rows, columns = np.uintp(grid[0]), np.uintp(grid[1]), np.uintp(grid[2])
    work = np.zeros(WORK, block.dtype)
    work[U_ALIVE : U_ALIVE + U_LANES] = ONE
    gaps = np.empty(count.max(), np.int32)
    size, along = np.uintp(width) * U_LANES, amount / step
    twelfth = (ZERO * amount + ONE) / np.float32(12)
    under = U_GUARD if len(depth) else N0
    boxes, room = numbers.reshape(-1), np.uintp(targets.shape[1])
    for c in range(planes * rows * columns):
        n = np.uintp(count[c])
        if n == 0:
            continue
        z, rest = c // (rows * columns), c % (rows * columns)
        y, x = rest // columns, rest % columns
        k, j, i = z + under, y + U_GUARD, x + U_GUARD
        prefetch_cell(block, first, count, min(c + N2, planes * rows * columns - N1), size)
        load_fields(work, fields, k, j, i, order, depth)
        start = np.uintp(first[c]) * size
        left = N0
        for b in range((n + U_LANES - N1) // U_LANES):
            base = start + b * size
            alive = min(n - b * U_LANES, U_LANES)
            flags = U_ALIVE + U_LANES - alive  # offset of the active-lane mask
            load(work, flags, block, base, keep, base + size - N3 * U_LANES, depth)
            push_block(work, alive, half_kick, step, order, depth, pusher)
            deposit_block(work, alive, flags, along, order, depth)
            leaving = outside(work, U_NEW, depth) & ((N1 << alive) - N1)
            while leaving:
                lane = lowest(leaving)
                leaving &= leaving - N1
                if not within_one_cell(work, lane, depth):
                    return TOO_FAST
                way, inside = move(work, lane, depth)
                side, cell = target(x, y, z, way, grid)
                held = np.uintp(count[cell] + incoming[cell]) if side == WITHIN else N0
                fits = side == WITHIN and held < cell_capacity(first, cell)
                at = lane_of(np.uintp(first[cell]) * size, held, size) if fits else N0
                deposit_crossing(work, lane, current, k, j, i, way, along, twelfth, order, depth)
                if fits:
                    export_particle(
                        block, at, U_LANES, inside, work, lane, block, base, width, depth
                    )
                    incoming[cell] += np.int32(1)
                else:
                    m = np.uintp(gone[side])
                    if m >= room:
                        return TOO_MANY
                    gone[side], targets[side, m] = m + N1, cell
                    at = (np.uintp(side) * room + m) * np.uintp(width)
                    export_particle(boxes, at, N1, inside, work, lane, block, base, width, depth)
                gaps[left] = b * U_LANES + lane
                left += N1
            store(work, flags, block, base, depth)
        flush_all(work, current, k, j, i, order, depth)
        if left:
            close_gaps(block, start, n + np.uintp(incoming[c]), gaps, left, width)
            count[c] = n - left
    count += incoming
    incoming[:] = 0
    return 0

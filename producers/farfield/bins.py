"""Compiled inner loop of the binned sum: spreads radiation over bins of retarded time.

Particles are read in the solver's layout (`producers.solver.kernels`), one block of LANES at a
time, for all directions. Units: dt = 1, c dt = 1. Let n be a direction, e a unit vector
perpendicular to it, b and a beta after and before the push, d = b - a and s = 1 - n.b. Then

    V.e = -[d.e + (r.e) (n.d) / (1 - n.r)] / s,    r = b (backward) or a (total)

equals `kernels.emit_backward` and `emit_total`, but avoids cancellation for small d. So does
d = (du - a dgamma) / gamma(b), with dgamma = du.(u(b) + u(a)) / (gamma(b) + gamma(a)). The retarded
time is split into a float64 term for the cell and an in-cell term. All per-particle work can
therefore use the precision of the data, including float32.

Loops over lanes are written to vectorise (see `producers.solver.kernels`). Bins are updated one at
a time, because a longer vector load that overlaps a recent store would stall. Constants are exact
np.float32 values, so that they do not promote float32 data.
"""

# mypy: disable-error-code="no-untyped-def, no-untyped-call, untyped-decorator"

from __future__ import annotations

from math import floor, sqrt

import numpy as np
from numba import njit

from producers.farfield.kernels import PARTS, count_below_cutoff
from producers.kernel_cache import cached_kernel
from producers.solver.cells import prefetch_cell
from producers.solver.layout import (
    LANES,
    N0,
    N1,
    N2,
    N3,
    ROW_UX,
    ROW_UY,
    ROW_UZ,
    ROW_Y,
    ROW_Z,
    U_LANES,
)
from producers.solver.layout import PARTS as AT_ONCE
from producers.solver.layout import U_PARTS as U_AT_ONCE
from producers.solver.splines import dot
from producers.solver.unrolled import round_down, unrolled
from producers.solver.vectors import add_to_bins, prefetch

ZERO, ONE = np.float32(0), np.float32(1)
LOST = -1  # a particle fell outside the bins because its data is NaN
# Values per direction: n, two perpendicular unit vectors, n restricted to the box axes, and the
# path length along n per position unit.
AIM = 15
TAPS = 6.0  # sum of the unnormalised spline weights
# Scratch rows of LANES values each: position, d, r, b, displacement since the kick, distance from
# the box centre, total window weight, and window weight along the current axis.
X, D, R, B, M, AWAY, SHARE, WEIGHT, SCRATCH = (
    np.uintp(n * LANES) for n in (0, 3, 6, 9, 12, 15, 16, 17, 18)
)
TOGETHER = 4  # directions processed together, to hide latency
WIDE = 6 * LANES  # V in two components, weights of four bins
U_AIM, U_WIDE, U_TOGETHER, ROW_2 = np.uintp(AIM), np.uintp(WIDE), np.uintp(TOGETHER), N2 * U_LANES


@njit(error_model="numpy", nogil=True, fastmath={"contract"})
def weigh(block, base, work, slope, height, window):
    """Write the window weights of a block's particles to scratch row SHARE.

    |slope x + height|, with both of shape (3,), is the distance from the box centre along an axis,
    in half box lengths. `window` (n,) holds the weight's polynomial coefficients in that distance.
    """
    away, weight, highest = AWAY, WEIGHT, np.uintp(len(window)) - N1
    for lane in range(U_LANES):
        work[SHARE + lane] = ONE
    for axis, row in ((0, N0), (1, ROW_Y), (2, ROW_Z)):
        if slope[axis] == ZERO:
            continue
        for lane in range(U_LANES):
            work[away + lane] = abs(slope[axis] * block[base + row + lane] + height[axis])
            work[weight + lane] = window[highest]
        for k in range(highest):
            power = window[highest - N1 - k]
            for lane in range(U_LANES):
                work[weight + lane] = work[weight + lane] * work[away + lane] + power
        for lane in range(U_LANES):
            inside = work[away + lane] <= ONE
            work[SHARE + lane] *= work[weight + lane] if inside else ZERO


@njit(error_model="numpy", nogil=True, fastmath={"contract"})
def motion(block, base, before, work, total, age, mix):
    """Write the positions and velocities of a block's particles to scratch rows X to M.

    `before` is the index of the previous u, and `age` is in bins. Row SHARE must be filled.
    """
    for lane in range(U_LANES):
        p, q = base + lane, before + lane
        x, y, z = block[p], block[p + ROW_Y], block[p + ROW_Z]
        ux, uy, uz = block[p + ROW_UX], block[p + ROW_UY], block[p + ROW_UZ]
        px, py, pz = block[q], block[q + U_LANES], block[q + ROW_2]
        new = sqrt(ONE + ux * ux + uy * uy + uz * uz)
        old = sqrt(ONE + px * px + py * py + pz * pz)
        inew, iold = ONE / new, ONE / old
        cx, cy, cz = ux - px, uy - py, uz - pz
        rise = (cx * (ux + px) + cy * (uy + py) + cz * (uz + pz)) / (new + old)
        ax, ay, az = px * iold, py * iold, pz * iold
        bx, by, bz = ux * inew, uy * inew, uz * inew
        share = work[SHARE + lane] * inew
        work[X + lane] = x
        work[X + lane + U_LANES] = y
        work[X + lane + ROW_2] = z
        work[D + lane] = share * (cx - ax * rise)
        work[D + lane + U_LANES] = share * (cy - ay * rise)
        work[D + lane + ROW_2] = share * (cz - az * rise)
        work[R + lane] = ax if total else bx
        work[R + lane + U_LANES] = ay if total else by
        work[R + lane + ROW_2] = az if total else bz
        work[B + lane] = bx
        work[B + lane + U_LANES] = by
        work[B + lane + ROW_2] = bz
        work[M + lane] = age * (bx + mix * (ax - bx))
        work[M + lane + U_LANES] = age * (by + mix * (ay - by))
        work[M + lane + ROW_2] = age * (bz + mix * (az - bz))


@unrolled(AT_ONCE, "contract")
def emit(work, lane, slow, lows, parts, at, wide, to, aims, aim, place):
    """Compute the amplitudes and retarded times of a group of particles for one direction.

    Args:
        slow, lows, parts: Outputs from index `at`: s, the lower bin, and the index of s in the
            cutoff table.
        wide: Output from index `to`: two components of V, and the cubic B-spline weights of four
            bins times TAPS.
        place: Retarded time of the cell [bins], offset so that no particle's is negative.
    """
    x, d, r, b, m = (
        [work[lane + (int(row) + i * LANES)] for i in range(3)] for row in (X, D, R, B, M)
    )
    n, e, f, t, p = ([aims.same(aim + (3 * k + i)) for i in range(3)] for k in range(5))
    s = 1.0 - dot(n, b)
    along = dot(n, d) / (1.0 - dot(n, r))
    size = -1.0 / s
    when = place - dot(p, x) + dot(t, m)
    low = round_down(when)
    high = when - low
    g = 1.0 - high
    first, last = g * g * g, high * high * high
    second = 4.0 - 3.0 * high * high * (2.0 - high)
    slow[at] = s
    lows[at] = low
    parts[at] = s * (PARTS // 2)
    found = (
        size * (dot(e, d) + along * dot(e, r)),
        size * (dot(f, d) + along * dot(f, r)),
        first,
        second,
        6.0 - first - second - last,
        last,
    )
    for row, number in enumerate(found):
        wide[to + row * LANES] = number


@njit(error_model="numpy", nogil=True)
def assign(
    bins,
    start,
    alive,
    slow,
    lows,
    parts,
    lowest,
    last,
    row,
    of_slot,
    limits,
    table,
    slots,
    quick,
    to,
):
    """Write each particle's first bin index to `to`, and prefetch these scattered bins.

    Args:
        start: Offset of the particles in `slow`, `lows`, `parts` and `to`.
        lowest: The bin that corresponds to `lows` = 0, minus 1.
        row: Offset of this direction's bins in slot 0.
        of_slot: Values per slot.

    Returns:
        0 on success, LOST, or 1 + a frequency count that has no slot yet.
    """
    for lane in range(start, start + alive):
        low, part = np.uintp(lowest + lows[lane]), np.uint32(parts[lane])  # negatives wrap
        if (low > last) | (part > PARTS):
            return np.int64(LOST)
        slot = quick[part]
        if slot < 0:
            passes = count_below_cutoff(slow[lane], limits, table)
            slot = slots[passes]
            if slot < 0:
                return np.int64(passes) + 1
        to[lane] = np.uintp(slot) * of_slot + N2 * (row + low)
        prefetch(bins, to[lane])
    return np.int64(0)


@njit(error_model="numpy", nogil=True)
def approach(c, grid, corner, slopes, paths, starts, reach, height, lowest, place):
    """Compute cell c's window offset `height` (3,) and times `lowest`, `place` (directions,)."""
    c, rows, columns = np.uint32(c), np.uint32(grid[1]), np.uint32(grid[2])
    line = c // columns
    x, y, z = (corner[0] + (c - line * columns), corner[1] + line % rows, corner[2] + line // rows)
    for i, at in enumerate((x, y, z)):
        height[i] = slopes[i] * at - (1.0 if slopes[i] > 0.0 else 0.0)
    for d in range(len(paths)):
        at = starts[d] - (paths[d, 0] * x + paths[d, 1] * y + paths[d, 2] * z)
        lowest[d] = floor(at - reach[d])
        place[d] = at - lowest[d]


@cached_kernel(error_model="numpy", nogil=True)
def add_binned(
    state,
    cells,
    block,
    first,
    count,
    width,
    grid,
    corner,
    slopes,
    window,
    aims,
    paths,
    starts,
    reach,
    age,
    mix,
    total,
    limits,
    table,
    slots,
    quick,
    bins,
):
    """Spread the particles' radiation over bins of retarded time with a cubic B-spline.

    The loop stops before a block that needs a missing slot, and can be resumed from `state`.

    Args:
        state: Index in `cells`, block within the cell, and direction, (3,). Updated in place.
        cells: Cells to process, (n,).
        block, first, count, width: See `producers.solver.kernels`.
        grid: (planes, rows, columns).
        corner: Position of the first cell, (3,).
        slopes, window: See `weigh`. A single coefficient means no window.
        aims: Direction vectors in the precision of `block`, (directions, AIM).
        paths: Path length along n per position unit [bins], (directions, 3).
        starts: Bin of the origin, (directions,).
        reach: How much earlier than its cell a particle can be [bins], (directions,).
        age, mix, total, limits, table: See `producers.farfield.kernels`; `age` is in bins.
        slots: Slot for each count of frequencies below the cutoff, or -1, (frequencies + 1,).
        quick: Slot for each interval of s, or -1 if the count varies in it, (PARTS + 1,) int32.
        bins: Accumulator, (slots, directions, bins, 2).

    Returns:
        0 when finished, LOST, or 1 + the frequency count that needs a slot.
    """
    number, directions = block.dtype.type, len(paths)
    work, wide = np.zeros(SCRATCH, block.dtype), np.zeros(TOGETHER * WIDE)
    slow, to = np.zeros(TOGETHER * LANES, block.dtype), np.zeros(TOGETHER * LANES, np.uintp)
    lows, parts = np.zeros(TOGETHER * LANES, np.int32), np.zeros(TOGETHER * LANES, np.int32)
    height, slope = np.zeros(3, block.dtype), slopes.astype(block.dtype)
    powers = window.astype(block.dtype)
    work[SHARE : SHARE + U_LANES] = ONE
    place, lowest = np.zeros(directions, block.dtype), np.zeros(directions, np.int64)
    flat, flat_aims = bins.reshape(bins.size), aims.reshape(aims.size)
    length = np.uintp(bins.shape[2])
    last = np.uintp(max(bins.shape[2] - 4, 0))
    size, of_slot = np.uintp(width) * U_LANES, N2 * np.uintp(directions) * length
    for index in range(state[0], len(cells)):
        c = cells[index]
        prefetch_cell(block, first, count, cells[min(index + 2, len(cells) - 1)], size)
        approach(c, grid, corner, slopes, paths, starts, reach, height, lowest, place)
        n = np.uintp(count[c])
        for b in range(np.uintp(state[1]), (n + U_LANES - N1) // U_LANES):
            base = (np.uintp(first[c]) + b) * size
            alive = min(n - b * U_LANES, U_LANES)
            if len(powers) > 1:
                weigh(block, base, work, slope, height, powers)
            motion(block, base, base + size - N3 * U_LANES, work, total, number(age), number(mix))
            for begin in range(np.uintp(state[2]), np.uintp(directions), U_TOGETHER):
                some = min(U_TOGETHER, np.uintp(directions) - begin)
                for i in range(some):
                    d = begin + i
                    for lane in range(N0, alive, U_AT_ONCE):
                        emit(
                            work,
                            lane,
                            slow,
                            lows,
                            parts,
                            i * U_LANES + lane,
                            wide,
                            i * U_WIDE + lane,
                            flat_aims,
                            d * U_AIM,
                            place[d],
                        )
                for i in range(some):
                    d = begin + i
                    missing = assign(
                        flat,
                        i * U_LANES,
                        alive,
                        slow,
                        lows,
                        parts,
                        lowest[d] - 1,
                        last,
                        d * length,
                        of_slot,
                        limits,
                        table,
                        slots,
                        quick,
                        to,
                    )
                    if missing != 0:
                        state[0], state[1], state[2] = index, b, begin
                        return missing
                for i in range(some):
                    for lane in range(alive):
                        add_to_bins(flat, to[i * U_LANES + lane], wide, i * U_WIDE + lane, U_LANES)
            state[2] = 0
        state[1] = 0
    return np.int64(0)

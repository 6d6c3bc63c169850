"""Array layout of the particle loop. N*, U_* and ROW_* are np.uintp, for use as indices."""

from __future__ import annotations

import numpy as np

LANES = 16  # particles per block
PARTS = 8  # particles per vector; also the copies per field value and partial sums per node
CACHE_LINE = 64  # bytes
GUARD = 3  # a deposition after a move of one cell reaches two nodes down and three up
TILE = 100  # nodes per field component, 5 x 5 x 4; a power of 2 would cause cache conflicts
# Offsets in the per-cell scratch array. A single array lets the compiler rule out aliasing.
OLD = 0  # the rows of a block: x, y at n, u, z at n
NEW = OLD + 6 * LANES  # x, y, z at n + 1, relative to the cell
WAY = NEW + 3 * LANES  # displacement along z
FORCE = WAY + LANES  # E and B at the particles, times half the kick
ALIVE = FORCE + 6 * LANES  # LANES ones, then zeros; the mask for n lanes is at ALIVE + LANES - n
MEAN = ALIVE + 2 * LANES  # weights on integer nodes, 4 each along x, y, z: mean of n and n + 1
CHANGE = MEAN + 12 * LANES  # change of the weights from n to n + 1
FLOWS = CHANGE + 12 * LANES  # charge flux between adjacent nodes
NODES = FLOWS + 12 * LANES  # field components around the cell: TILE nodes each, PARTS copies
NODES_WIDE = 8  # size of the wide stencil: integer nodes that a cell-crossing particle reaches
WEIGHTS = NODES + 6 * TILE * PARTS  # wide-stencil weights along x, y, z: mean of n and n + 1
CHANGES = WEIGHTS + 3 * NODES_WIDE  # their change from n to n + 1
FLOW = CHANGES + 3 * NODES_WIDE  # flux between wide-stencil nodes along x
SUMS = FLOW + 2 * NODES_WIDE  # partial sums of the current, at most 3 x 4 x 4 x 4 nodes
WORK = SUMS + 192 * PARTS
WITHIN, DOWN, UP = 0, 1, 2  # where a mover goes
TOO_FAST, TOO_MANY = -1, -2  # error codes of `advance`

N0, N1, N2, N3, N4, N5 = (np.uintp(n) for n in range(6))
U_LANES, U_PARTS, U_GUARD = (np.uintp(n) for n in (LANES, PARTS, GUARD))
U_TILE = np.uintp(TILE * PARTS)
U_OLD, U_NEW, U_WAY, U_ALIVE = (np.uintp(n) for n in (OLD, NEW, WAY, ALIVE))
U_NODES, U_SUMS = np.uintp(NODES), np.uintp(SUMS)
U_WEIGHTS, U_CHANGES, U_FLOW = (np.uintp(n) for n in (WEIGHTS, CHANGES, FLOW))
U_WIDE = np.uintp(NODES_WIDE)
ROW_Y, ROW_UX, ROW_UY, ROW_UZ, ROW_Z = (np.uintp(n * LANES) for n in range(1, 6))

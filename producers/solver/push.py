"""Vectorised gather, push and deposition for a group of particles in one cell.

These are rules (`producers.solver.unrolled`) on the scratch array of `producers.solver.kernels`,
which documents the units and references. `lane` is the group's first index in its block.
"""

# mypy: disable-error-code="no-untyped-def, no-untyped-call"

from __future__ import annotations

from producers.solver.layout import (
    CHANGE,
    FLOWS,
    FORCE,
    LANES,
    MEAN,
    NEW,
    NODES,
    OLD,
    PARTS,
    SUMS,
    TILE,
    WAY,
)
from producers.solver.splines import (
    add_rows,
    change,
    cube,
    dot,
    flow,
    integer_weights,
    mean,
    nodes_of,
    outer,
    padded,
    staggered_weights,
)
from producers.solver.unrolled import FINITE, FLAGS, sqrt, unrolled


@unrolled(PARTS, *FLAGS)
def gather(work, lane, half_kick, order, depth):
    """Interpolate E and B at t = n to the particles, times half_kick = q/m / 2 [e/m_e]."""
    x, y, z = _places(work, lane + OLD, 5, depth)
    wx, wy, wz = integer_weights(x, order), integer_weights(y, order), integer_weights(z, depth)
    hx, hy, hz = (
        staggered_weights(x, order),
        staggered_weights(y, order),
        staggered_weights(z, depth),
    )
    weights = ((hx, wy, wz), (wx, hy, wz), (wx, wy, hz), (wx, hy, hz), (hx, wy, hz), (hx, hy, wz))
    for component, (i, j, k) in enumerate(weights):
        force = half_kick * cube(work, NODES + component * TILE * PARTS, i, j, k)
        work[lane + (FORCE + component * LANES)] = force


@unrolled(PARTS, *FLAGS)
def push(work, lane, step, depth, pusher):
    """Push u from n - 1/2 to n + 1/2; store the positions at n + 1 and the z displacement.

    step: c dt [cells].
    """
    force = [work[lane + (FORCE + component * LANES)] for component in range(6)]
    u = kick([work[lane + (OLD + q * LANES)] for q in (2, 3, 4)], force[:3], force[3:], pusher)
    way = step / sqrt(1.0 + dot(u, u))
    for q, component in enumerate(u):
        work[lane + (OLD + (2 + q) * LANES)] = component
    old = _places(work, lane + OLD, 5, depth)
    for q, place in enumerate(old[: 2 + (depth > 0)]):
        work[lane + (NEW + q * LANES)] = place + way * u[q]
    work[lane + WAY] = way * u[2]


def kick(u, e, b, pusher):
    """Return u after one step; e and b are E and B times q/m dt / 2."""
    u = [p + q for p, q in zip(u, e, strict=True)]
    turn = 1.0 / _rotation_gamma(u, b, pusher)
    t = [component * turn for component in b]
    s = 2.0 / (1.0 + dot(t, t))
    v = [p + q for p, q in zip(u, _cross(u, t), strict=True)]
    return [p + s * q + r for p, q, r in zip(u, _cross(v, t), e, strict=True)]


def _rotation_gamma(u, b, pusher):
    """Return the rotation's gamma from the half-kicked u; pusher 0 is Boris, 1 Higuera-Cary."""
    square = 1.0 + dot(u, u)
    if pusher == 0:
        return sqrt(square)
    along, turn = dot(u, b), dot(b, b)
    left = square - turn
    return sqrt(0.5 * (left + sqrt(left * left + 4.0 * (turn + along * along))))


def _cross(a, b):
    return [a[1] * b[2] - a[2] * b[1], a[2] * b[0] - a[0] * b[2], a[0] * b[1] - a[1] * b[0]]


def _places(work, at, z, depth):
    """Return x, y and z from the rows starting at `at`; z is row `z`, or 0 in 2D."""
    return work[at], work[at + LANES], work[at + z * LANES] if depth else 0.0


@unrolled(PARTS, *FINITE)
def weigh(work, lane, alive, amount, order, depth):
    """Store the shape weights' mean over n and n + 1, their change and the flux for each axis.

    Args:
        alive: Offset of the active-lane mask in `work`. Cell-crossing particles are masked too.
        amount: Charge that a macro-particle carries over one cell in dt, in units of the current.
    """
    old, new = _places(work, lane + OLD, 5, depth), _places(work, lane + NEW, 2, depth)
    charge = amount * work[alive]
    for place in new[: 2 + (depth > 0)]:
        charge = place.pen.where(place, ">=", 0.0, charge, 0.0)
        charge = place.pen.where(place, "<", 1.0, charge, 0.0)
    for q, n in enumerate((order, order, depth)[: 2 + (depth > 0)]):
        a, b = integer_weights(old[q], n), integer_weights(new[q], n)
        _note(work, lane, MEAN, q, mean(a, b))
        _note(work, lane, CHANGE, q, change(a, b))
        _note(work, lane, FLOWS, q, flow(change(a, b), charge))
    if not depth:
        _note(work, lane, FLOWS, 2, [charge * work[lane + WAY]])


@unrolled(PARTS, *FINITE)
def deposit(work, order, depth, groups):
    """Add a block's current to the partial sums, using the results of `weigh`.

    `groups` has one zero per occupied group of PARTS particles, so each sum is loaded only once.
    """
    along_x, along_y, along_z = [], [], []
    for n in range(groups):
        (mx, dx, fx), (my, dy, fy), (mz, dz, fz) = _shapes(work, n * PARTS, order, depth)
        both = (p + q for p, q in zip(outer(my, mz), outer(dy, dz, 1 / 12), strict=True))
        along_x += [(fx, both)]
        along_y += [(mx, outer(fy, mz)), (dx, outer(fy, dz, 1 / 12))]
        along_z += [(mx, outer(my, fz)), (dx, outer(dy, fz, 1 / 12))]
    w, wz = nodes_of(order), nodes_of(depth)
    add_rows(work, SUMS, along_x)
    at = SUMS + padded(w - 1) * w * wz * PARTS
    add_rows(work, at, along_y)
    add_rows(work, at + padded(w) * (w - 1) * wz * PARTS, along_z)


def _note(work, lane, kind, direction, numbers):
    for n, number in enumerate(numbers):
        work[lane + (kind + (direction * 4 + n) * LANES)] = number


def _shapes(work, first, order, depth):
    """(mean, change, flow) along x, y, z."""

    def noted(kind, direction, count):
        return [work[first + kind + (direction * 4 + n) * LANES] for n in range(count)]

    w, wz = (nodes_of(n) for n in (order, depth))
    found = [
        (noted(MEAN, q, n), noted(CHANGE, q, n), noted(FLOWS, q, n - 1))
        for q, n in enumerate((w, w, wz))
    ]
    return found if depth else (*found[:2], ([1.0], [0.0], noted(FLOWS, 2, 1)))

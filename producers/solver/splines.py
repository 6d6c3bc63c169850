"""Particle shape functions, and sums over them that are unrolled at compile time.

A particle lies at x in [0, 1) of its cell. The nodes that its shape reaches and their order are the
same for all particles of a cell, so that many can be pushed by one vector instruction:

    order 1, CIC    2 integer nodes from 0     3 half nodes from -1
    order 2, TSC    4 integer nodes from -1    3 half nodes from -1
    order 3, PCS    4 integer nodes from -1    5 half nodes from -2

(node n at n; half node n at n + 1/2). Weights: the centred B-splines of that order, by truncated
powers (I. J. Schoenberg 1946; C. K. Birdsall & A. B. Langdon, section 4-8).

All functions except `reach` and `padded` are rules (`producers.solver.unrolled`), whose values are
vectors over particles. Compiled code passes an order as a tuple of that many zeros. Its length is
part of the type, so each order gets its own kernel with all node loops unrolled. The empty tuple
denotes a missing axis (z in 2D), with one node of weight 1. Constants in compiled code are exact
np.float32 values, so that they do not promote float32 data.
"""

# mypy: disable-error-code="no-untyped-def, no-untyped-call, untyped-decorator"

from __future__ import annotations

from typing import Any

import numpy as np
from numba.extending import overload, register_jitable

from producers.solver.layout import PARTS
from producers.solver.unrolled import absolute, maximum

INLINE: Any = {"forceinline": True, "error_model": "numpy", "fastmath": {"contract", "arcp"}}

ZERO, ONE, TWO = np.float32(0), np.float32(1), np.float32(2)


def reach(order):
    """(integer nodes, first integer node, half nodes, first half node) of an order."""
    raise TypeError("reach() can only be called from compiled code.")


REACH = ((1, 0, 1, 0), (2, 0, 3, -1), (4, -1, 3, -1), (4, -1, 5, -2))


def nodes_of(order):
    """Return the number of integer nodes of an order."""
    return REACH[order][0]


def first_of(order):
    """The first integer node of an order."""
    return REACH[order][1]


def wide_nodes(order):
    """Return the stencil size for a cell-crossing particle; it starts one node earlier."""
    return nodes_of(order) + 2


@overload(reach, jit_options=INLINE)
def _reach(order):
    w, wo, h, ho = (
        np.int64(n) for n in REACH[order.count]
    )  # literals would be distinct types, each compiled separately
    return lambda order: (w, wo, h, ho)


def integer_weights(x, order):
    """Weights of the integer nodes."""
    if order == 0:
        return (1.0,)
    if order == 1:
        return 1.0 - x, x
    if order == 2:
        low, high = maximum(0.5 - x, 0.0), maximum(x - 0.5, 0.0)
        a, b = 1.5 - x, 0.5 + x
        return (
            0.5 * low * low,
            0.5 * a * a - 1.5 * low * low,
            0.5 * b * b - 1.5 * high * high,
            0.5 * high * high,
        )
    y = 1.0 - x
    return (
        y * y * y / 6.0,
        (4.0 - 3.0 * x * x * (2.0 - x)) / 6.0,
        (4.0 - 3.0 * y * y * (2.0 - y)) / 6.0,
        x * x * x / 6.0,
    )


def staggered_weights(x, order):
    """Weights of the half nodes."""
    if order == 0:
        return (1.0,)
    d = x - 0.5
    if order == 1:
        return maximum(-d, 0.0), 1.0 - absolute(d), maximum(d, 0.0)
    if order == 2:
        low, high = 0.5 - d, 0.5 + d
        return 0.5 * low * low, 0.75 - d * d, 0.5 * high * high
    low, high = maximum(-d, 0.0), maximum(d, 0.0)
    a, b, r = 1.0 - d, 1.0 + d, absolute(d)
    return (
        low * low * low / 6.0,
        (a * a * a - 4.0 * low * low * low) / 6.0,
        (4.0 - 3.0 * r * r * (2.0 - r)) / 6.0,
        (b * b * b - 4.0 * high * high * high) / 6.0,
        high * high * high / 6.0,
    )


def centred(distance, order):
    """Return the weight of an integer node at `distance`, a `VectorValue`, from a particle."""
    if order == 1:
        return maximum(1.0 - distance, 0.0)
    far, near = maximum((order + 1) / 2 - distance, 0.0), maximum((order - 1) / 2 - distance, 0.0)
    if order == 2:
        return 0.5 * far * far - 1.5 * near * near
    return (far * far * far - 4.0 * near * near * near) / 6.0


# ---------------------------------------------------------------- gather


def cube(nodes, at, x, y, z):
    """Sum the nodes from `at` with weights z[k] y[j] x[i], where i varies fastest.

    Each node is stored PARTS times.
    """

    def row(n):
        return dot(x, [nodes[at + (n * len(x) + i) * PARTS] for i in range(len(x))])

    def plane(k):
        return dot(y, [row(k * len(y) + j) for j in range(len(y))])

    return dot(z, [plane(k) for k in range(len(z))])


def dot(weights, values):
    """Return the dot product, accumulated from the last term."""
    *others, (weight, value) = zip(weights, values, strict=True)
    total = weight * value
    for weight, value in reversed(others):
        total = weight * value + total
    return total


# ---------------------------------------------------------------- deposition


def mean(a, b):
    """(a + b) / 2, entry by entry."""
    return tuple(0.5 * (p + q) for p, q in zip(a, b, strict=True))


def change(a, b):
    """b - a, entry by entry."""
    return tuple(q - p for p, q in zip(a, b, strict=True))


def outer(a, b, factor=1.0):
    """Lazily yield factor a[j] b[k], where j varies fastest."""
    return (p * (factor * q) for q in b for p in a)


def flow(change, amount):
    """Charge that passes between the nodes: -amount (change[0] + ... + change[n])."""
    found = [-(amount * change[0])]
    for one in change[1:-1]:
        found.append(found[-1] - amount * one)
    return tuple(found)


@register_jitable
def padded(nodes):
    """Return the length of a row of partial sums, padded to the vector width."""
    return nodes if nodes < 3 else 4


def add_rows(sums, at, products):
    """sums[at + ..] += factors[j] x[i], row after row, for each product (x, factors).

    Every node has PARTS partial sums.
    """
    rows, factors = zip(*products, strict=True)
    for j, each in enumerate(zip(*factors, strict=True)):
        for i, weights in enumerate(zip(*rows, strict=True)):
            node = at + (j * padded(len(rows[0])) + i) * PARTS
            total = sums[node]
            for weight, factor in zip(weights, each, strict=True):
                total = total + weight * factor
            sums[node] = total

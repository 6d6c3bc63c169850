"""Explicit vector intrinsics for short operations that the compiler would leave scalar.

numba does not vectorise straight-line code (its SLP vectoriser is off, because it breaks the loops
over lanes), so these functions emit LLVM vectors directly. Arrays are C-contiguous and indexed
flat, and `n` is a literal. Only the n elements are accessed, without bounds checks.
"""

# mypy: disable-error-code="no-untyped-def, no-untyped-call, untyped-decorator"

from __future__ import annotations

from typing import Any

import numpy as np
from llvmlite import ir
from numba import extending, types
from numba.core import cgutils

from producers.solver.layout import LANES, NODES_WIDE, PARTS, U_CHANGES, U_FLOW, U_WEIGHTS
from producers.solver.splines import centred, first_of, wide_nodes
from producers.solver.unrolled import FLAGS, VectorBuilder, VectorValue, absolute

_NUMBER = ir.IntType(32)
intrinsic: Any = extending.intrinsic  # its annotation requires typingctx, which callers omit


def _at(context, builder, kind, array, index, n):
    """Pointer to n numbers of a flat array as a vector, and their alignment."""
    made = context.make_array(kind)(context, builder, array)
    element = context.get_data_type(kind.dtype)
    pointer = builder.gep(made.data, [index])
    size = context.get_abi_sizeof(element)
    return builder.bitcast(pointer, ir.VectorType(element, n).as_pointer()), size


def _from_to(context, builder, kinds, args, n):
    """Return the vector at args 2, 3 (array, index), a pointer to args 0, 1, and the alignment."""
    source, size = _at(context, builder, kinds[2], args[2], args[3], n)
    target, _ = _at(context, builder, kinds[0], args[0], args[1], n)
    return builder.load(source, align=size), target, size


def _splat(builder, value, n):
    """Broadcast a scalar to a vector of length n."""
    vector = ir.VectorType(value.type, n)
    one = builder.insert_element(ir.Constant(vector, ir.Undefined), value, _NUMBER(0))
    return builder.shuffle_vector(one, one, ir.Constant(ir.VectorType(_NUMBER, n), [0] * n))


def _pick(builder, a, b, lanes):
    """Select lanes by index from the concatenation of a and b."""
    return builder.shuffle_vector(a, b, ir.Constant(ir.VectorType(_NUMBER, len(lanes)), lanes))


@intrinsic(prefer_literal=True)
def copy_row(typingctx, to, at, of, index, n):
    """to[at : at + n] = of[index : index + n]."""
    count = n.literal_value

    def code(context, builder, signature, args):
        numbers, target, size = _from_to(context, builder, signature.args, args, count)
        builder.store(numbers, target, align=size)
        return context.get_dummy_value()

    return types.void(to, types.uintp, of, types.uintp, n), code


@intrinsic
def copy_alive(typingctx, to, at, of, index, alive):
    """to[at + n] = of[index + n] where of[alive + n] is 1 and not 0, n below LANES.

    Blend bitwise, because a select compiles to a masked store, which is ten times slower on some
    processors.
    """

    def code(context, builder, signature, args):
        kinds = signature.args
        numbers, target, size = _from_to(context, builder, kinds, args, LANES)
        ones, _ = _at(context, builder, kinds[2], args[2], args[4], LANES)
        whole = ir.VectorType(ir.IntType(8 * size), LANES)
        new, old, one = (
            builder.bitcast(value, whole)
            for value in (numbers, builder.load(target, align=size), builder.load(ones, align=size))
        )
        bit = builder.lshr(one, ir.Constant(whole, [8 * size - 3] * LANES))  # set in a 1.0
        mask = builder.sub(ir.Constant(whole, None), bit)
        mixed = builder.xor(old, builder.and_(builder.xor(old, new), mask))
        builder.store(builder.bitcast(mixed, numbers.type), target, align=size)
        return context.get_dummy_value()

    return types.void(to, types.uintp, of, types.uintp, types.uintp), code


@intrinsic(prefer_literal=True)
def repeat(typingctx, to, at, number, n):
    """to[at : at + n] = number."""
    count = n.literal_value

    def code(context, builder, signature, args):
        target, size = _at(context, builder, signature.args[0], args[0], args[1], count)
        builder.store(_splat(builder, args[2], count), target, align=size)
        return context.get_dummy_value()

    return types.void(to, types.uintp, to.dtype, n), code


@intrinsic
def add_flow(typingctx, current, index, work, factor, order):
    """Add factor times the x flux to current[index ..], on the wide stencil."""

    def code(context, builder, signature, args):
        _add_wide(context, builder, signature, args, (U_FLOW,))
        return context.get_dummy_value()

    return types.void(current, types.uintp, work, current.dtype, order), code


@intrinsic
def add_shape(typingctx, current, index, work, factor, other, order):
    """Add factor * x weights + other * their changes to current[index ..], on the wide stencil."""

    def code(context, builder, signature, args):
        _add_wide(context, builder, signature, args, (U_WEIGHTS, U_CHANGES))
        return context.get_dummy_value()

    return types.void(current, types.uintp, work, current.dtype, current.dtype, order), code


def _add_wide(context, builder, signature, args, rows):
    """Add rows of `work` (args 2), each times its factor (args 3 ..), to the grid (args 0, 1)."""
    kinds = signature.args
    n = wide_nodes(kinds[-1].count)
    target, size = _at(context, builder, kinds[0], args[0], args[1], n)
    total = builder.load(target, align=size)
    for row, factor in zip(rows, args[3:], strict=False):
        source, _ = _at(context, builder, kinds[2], args[2], ir.Constant(args[1].type, int(row)), n)
        scaled = builder.fmul(
            builder.load(source, align=size), _splat(builder, factor, n), flags=["contract"]
        )
        total = builder.fadd(total, scaled, flags=["contract"])
    builder.store(total, target, align=size)


@intrinsic
def add_to_bins(typingctx, bins, index, of, at, step):
    """bins[index + 2 k + c] += of[at + c step] of[at + (2 + k) step], k = 0 to 3, c = 0, 1.

    Update one bin at a time, because a longer vector that overlaps a recent store would stall.
    """

    def code(context, builder, signature, args):
        kinds, index, at, numbers = signature.args, args[1], args[3], []
        for _ in range(6):
            one, size = _at(context, builder, kinds[2], args[2], at, 1)
            number = builder.extract_element(builder.load(one, align=size), _NUMBER(0))
            numbers.append(_splat(builder, number, 2))
            at = builder.add(at, args[4])
        pair = _pick(builder, numbers[0], numbers[1], [0, 3])
        for factor in numbers[2:]:
            target, size = _at(context, builder, kinds[0], args[0], index, 2)
            scaled = builder.fmul(pair, factor, flags=["contract"])
            total = builder.fadd(builder.load(target, align=size), scaled, flags=["contract"])
            builder.store(total, target, align=size)
            index = builder.add(index, ir.Constant(index.type, 2))
        return context.get_dummy_value()

    return types.void(bins, types.uintp, of, types.uintp, types.uintp), code


@intrinsic
def add_four_sums(typingctx, to, index, of, at):
    """to[index + m] += sum of of[at + m PARTS : at + (m + 1) PARTS], m = 0 to 3, which become 0."""

    def code(context, builder, signature, args):
        kinds = signature.args
        halves = []
        for m in range(4):
            start = builder.add(args[3], ir.Constant(args[3].type, m * PARTS))
            source, size = _at(context, builder, kinds[2], args[2], start, PARTS)
            parts = builder.load(source, align=size)
            builder.store(ir.Constant(parts.type, None), source, align=size)
            low, high = (_pick(builder, parts, parts, list(range(s, s + 4))) for s in (0, 4))
            halves.append(builder.fadd(low, high))
        while len(halves) > 1:  # add neighbours: 4 x 4 numbers become 2 x 4, then 4 totals
            halves = [
                builder.fadd(_pick(builder, a, b, [0, 2, 4, 6]), _pick(builder, a, b, [1, 3, 5, 7]))
                for a, b in zip(halves[::2], halves[1::2], strict=True)
            ]
        target, size = _at(context, builder, kinds[0], args[0], args[1], 4)
        builder.store(builder.fadd(builder.load(target, align=size), halves[0]), target, align=size)
        return context.get_dummy_value()

    return types.void(to, types.uintp, of, types.uintp), code


def _lanes(order):
    """Lanes for the wide nodes of an order."""
    return 4 if wide_nodes(order) <= 4 else NODES_WIDE


@intrinsic
def put_shape(typingctx, mean_to, at, change_at, old, new, order):
    """Compute a particle's wide-stencil weights at its old and new positions.

    Their mean goes to mean_to[at ..], and new minus old to mean_to[change_at ..].
    """

    def code(context, builder, signature, args):
        array, kind, lanes = args[0], signature.args[0], _lanes(order.count)
        target, align = _at(context, builder, kind, array, args[1], lanes)
        other, _ = _at(context, builder, kind, array, args[2], lanes)
        vector = target.type.pointee
        pen, first = VectorBuilder(context, builder, vector, FLAGS), first_of(order.count) - 1
        nodes = VectorValue(pen, ir.Constant(vector, [float(first + n) for n in range(lanes)]))
        a, b = (
            centred(absolute(nodes - VectorValue(pen, _splat(builder, x, lanes))), order.count)
            for x in args[3:5]
        )
        builder.store((0.5 * (a + b)).value, target, align=align)
        builder.store((b - a).value, other, align=align)
        return context.get_dummy_value()

    return types.void(mean_to, types.uintp, types.uintp, mean_to.dtype, mean_to.dtype, order), code


@intrinsic
def add_up(typingctx, work, to, of, order):
    """work[to + n] = -(work[of] + .. + work[of + n]) for the wide nodes n of an order."""

    def code(context, builder, signature, args):
        kind, lanes = signature.args[0], _lanes(order.count)
        source, align = _at(context, builder, kind, args[0], args[2], lanes)
        target, _ = _at(context, builder, kind, args[0], args[1], lanes)
        total = builder.load(source, align=align)
        none = ir.Constant(total.type, None)
        for away in (n for n in (1, 2, 4) if n < lanes):
            kept = [0] * away + [lanes + n for n in range(lanes - away)]
            total = builder.fadd(total, _pick(builder, none, total, kept))
        builder.store(builder.fsub(none, total), target, align=align)
        return context.get_dummy_value()

    return types.void(work, types.uintp, types.uintp, order), code


@intrinsic
def outside(typingctx, work, at, depth):
    """Return a bit mask of the lanes whose position is outside [0, 1) or NaN.

    x, y and, if `depth` is not empty, z are rows from `at`.
    """

    def code(context, builder, signature, args):
        found = []
        for row in range(2 + (depth.count > 0)):
            index = builder.add(args[1], ir.Constant(args[1].type, row * LANES))
            source, align = _at(context, builder, signature.args[0], args[0], index, LANES)
            place = builder.load(source, align=align)
            one = ir.Constant(place.type, [1.0] * LANES)
            found.append(builder.fcmp_unordered("<", place, ir.Constant(place.type, None)))
            found.append(builder.fcmp_unordered(">=", place, one))
        while len(found) > 1:
            found.append(builder.or_(found.pop(), found.pop()))
        return builder.zext(builder.bitcast(found[0], ir.IntType(LANES)), ir.IntType(64))

    return types.uintp(work, types.uintp, depth), code


@intrinsic
def lowest(typingctx, bits):
    """Return the index of the lowest set bit. `bits` must be non-zero."""

    def code(context, builder, signature, args):
        return builder.cttz(args[0], ir.Constant(ir.IntType(1), 1))

    return types.uintp(types.uintp), code


@intrinsic
def prefetch(typingctx, of, index):
    """Prefetch of[index] into the cache. The index may be out of bounds."""

    def code(context, builder, signature, args):
        made = context.make_array(signature.args[0])(context, builder, args[0])
        byte = ir.IntType(8).as_pointer()
        pointer = builder.bitcast(builder.gep(made.data, [args[1]]), byte)
        kind = ir.FunctionType(ir.VoidType(), [byte, _NUMBER, _NUMBER, _NUMBER])
        ask = cgutils.get_or_insert_function(builder.module, kind, "llvm.prefetch.p0")
        builder.call(ask, [pointer, _NUMBER(1), _NUMBER(3), _NUMBER(1)])  # write, L1, data
        return context.get_dummy_value()

    return types.void(of, types.uintp), code


assert PARTS == 8, "add_four_sums folds eight partial sums"
assert np.uintp is np.uint64 or np.uintp(0).itemsize == 8, "indices are 64 bits wide"

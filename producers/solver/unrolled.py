"""Tracing of plain Python functions ("rules") into vector instructions.

numba recompiles a function for every tuple length and does not reliably vectorise its loops. A rule
instead runs at compile time on symbolic values, and its operations are emitted inline as vector
instructions. It may use loops, comprehensions and conditions on lengths, but cannot branch on
values. Arguments are converted as follows:

    floats                    `VectorValue`, broadcast to all lanes; mixes with Python numbers
    orders (tuples of zeros)  their length
    arrays                    `FlatArray`; indexing accesses one consecutive value per lane
    indices                   `OffsetIndex`, which supports adding an integer

All values, including constants, have the precision of the data.
"""

# mypy: disable-error-code="no-untyped-call, attr-defined"

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

from llvmlite import binding, ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic

FLAGS = ("contract", "arcp")  # allow fused multiply-add and multiplication by a reciprocal
FINITE = (*FLAGS, "nnan", "nsz")  # finite values only, so products with zero can be dropped


def _register() -> int:
    """Return this CPU's vector register size in bytes."""
    try:
        return 64 if binding.get_host_cpu_features().get("avx512f") else 32
    except RuntimeError:  # some systems do not report CPU features
        return 32


REGISTER = _register()


def unrolled(lanes: int, *flags: str) -> Callable[[Callable[..., None]], Any]:
    """Make a rule callable from compiled code, with the given LLVM fast-math flags."""

    def made(rule: Callable[..., None]) -> Any:
        def define(typingctx: Any, *kinds: Any) -> Any:
            number = next(kind.dtype for kind in kinds if isinstance(kind, types.Array))

            def code(context: Any, builder: Any, signature: Any, args: Any) -> Any:
                at_once = min(lanes, REGISTER // context.get_abi_sizeof(number_type(context)))
                vector = ir.VectorType(number_type(context), at_once)
                for first in range(0, lanes, at_once):
                    pen = VectorBuilder(context, builder, vector, flags, first)
                    rule(*(_given(pen, number, *pair) for pair in zip(kinds, args, strict=True)))
                return context.get_dummy_value()

            def number_type(context: Any) -> Any:
                return context.get_value_type(number)

            return types.void(*kinds), code

        context = inspect.Parameter("typingctx", inspect.Parameter.POSITIONAL_OR_KEYWORD)
        given = inspect.signature(rule).parameters.values()
        define.__signature__ = inspect.Signature([context, *given])
        define.__name__, define.__doc__ = rule.__name__, rule.__doc__
        return intrinsic(define)

    return made


def _given(pen: VectorBuilder, number: Any, kind: Any, value: Any) -> Any:
    """Convert a numba argument to the value passed to a rule."""
    if isinstance(kind, types.Array):
        return FlatArray(pen, kind, value)
    if isinstance(kind, types.Integer):
        return OffsetIndex(pen, value, 0)
    if isinstance(kind, types.BaseTuple):
        return kind.count
    return pen.same(pen.context.cast(pen.builder, value, kind, number))


class VectorBuilder:
    """Emits LLVM vector instructions."""

    def __init__(
        self, context: Any, builder: Any, kind: Any, flags: tuple[str, ...], first: int = 0
    ) -> None:
        self.context, self.builder, self.kind, self.flags = context, builder, kind, flags
        self.first = first  # lane

    def same(self, value: Any) -> VectorValue:
        """Broadcast a scalar to all lanes."""
        index, lanes = ir.IntType(32), self.kind.count
        one = self.builder.insert_element(ir.Constant(self.kind, ir.Undefined), value, index(0))
        none = ir.Constant(ir.VectorType(index, lanes), [0] * lanes)
        return VectorValue(self, self.builder.shuffle_vector(one, one, none))

    def value(self, number: VectorValue | float) -> Any:
        if isinstance(number, VectorValue):
            return number.value
        return ir.Constant(self.kind, [float(number)] * self.kind.count)

    def write(self, operation: str, *numbers: VectorValue | float) -> VectorValue:
        values = [self.value(n) for n in numbers]
        return VectorValue(self, getattr(self.builder, operation)(*values, flags=self.flags))

    def call(self, function: str, a: VectorValue) -> VectorValue:
        """Call a unary LLVM intrinsic."""
        name = f"llvm.{function}.v{self.kind.count}{self.kind.element.intrinsic_name}"
        kind = ir.FunctionType(self.kind, [self.kind])
        code = cgutils.get_or_insert_function(self.builder.module, kind, name)
        return VectorValue(self, self.builder.call(code, [a.value]))

    def where(
        self, a: VectorValue, sign: str, b: VectorValue | float, yes: Any, no: Any
    ) -> VectorValue:
        """`yes` in the lanes for which `a sign b` holds, `no` in the others."""
        holds = self.builder.fcmp_ordered(sign, a.value, self.value(b), flags=self.flags)
        return VectorValue(self, self.builder.select(holds, self.value(yes), self.value(no)))


class VectorValue:
    """A symbolic value with one number per lane."""

    def __init__(self, pen: VectorBuilder, value: Any) -> None:
        self.pen, self.value = pen, value

    def __add__(self, other: VectorValue | float) -> VectorValue:
        return self.pen.write("fadd", self, other)

    def __radd__(self, other: float) -> VectorValue:
        return self.pen.write("fadd", other, self)

    def __sub__(self, other: VectorValue | float) -> VectorValue:
        return self.pen.write("fsub", self, other)

    def __rsub__(self, other: float) -> VectorValue:
        return self.pen.write("fsub", other, self)

    def __mul__(self, other: VectorValue | float) -> VectorValue:
        return self.pen.write("fmul", self, other)

    def __rmul__(self, other: float) -> VectorValue:
        return self.pen.write("fmul", other, self)

    def __truediv__(self, other: VectorValue | float) -> VectorValue:
        return self.pen.write("fdiv", self, other)

    def __rtruediv__(self, other: float) -> VectorValue:
        return self.pen.write("fdiv", other, self)

    def __neg__(self) -> VectorValue:
        return self.pen.write("fneg", self)


def maximum(a: VectorValue, b: VectorValue | float) -> VectorValue:
    """Return the lane-wise maximum."""
    return a.pen.where(a, ">", b, a, b)


def absolute(a: VectorValue) -> VectorValue:
    """|a|."""
    return maximum(a, -a)


def sqrt(a: VectorValue) -> VectorValue:
    """The square root."""
    return a.pen.call("sqrt", a)


def round_down(a: VectorValue) -> VectorValue:
    """Return the lane-wise floor."""
    return a.pen.call("floor", a)


class OffsetIndex:
    """A run-time index plus a compile-time offset."""

    def __init__(self, pen: VectorBuilder, index: Any, away: int) -> None:
        self.pen, self.index, self.away = pen, index, away

    def __add__(self, distance: int) -> OffsetIndex:
        return OffsetIndex(self.pen, self.index, self.away + distance)


class FlatArray:
    """A flat view of a contiguous array. Stored values are cast to its element type."""

    def __init__(self, pen: VectorBuilder, kind: Any, value: Any) -> None:
        self.pen = pen
        self._data = pen.context.make_array(kind)(pen.context, pen.builder, value).data
        self._element = pen.context.get_data_type(kind.dtype)
        self._align = pen.context.get_abi_sizeof(self._element)

    def _at(self, place: OffsetIndex | int, first: int) -> Any:
        builder = self.pen.builder
        if isinstance(place, int):
            return builder.gep(self._data, [ir.Constant(ir.IntType(64), place + first)])
        away = ir.Constant(place.index.type, place.away + first)
        return builder.gep(self._data, [builder.add(place.index, away)])

    def _lanes(self, place: OffsetIndex | int) -> Any:
        kind = ir.VectorType(self._element, self.pen.kind.count)
        return self.pen.builder.bitcast(self._at(place, self.pen.first), kind.as_pointer())

    def __getitem__(self, place: OffsetIndex | int) -> VectorValue:
        return VectorValue(self.pen, self.pen.builder.load(self._lanes(place), align=self._align))

    def __setitem__(self, place: OffsetIndex | int, number: VectorValue) -> None:
        target, value = self._lanes(place), number.value
        if isinstance(self._element, ir.IntType):
            value = self.pen.builder.fptosi(value, target.type.pointee)
        elif self._element != self.pen.kind.element:
            value = self.pen.builder.fpext(value, target.type.pointee)
        self.pen.builder.store(value, target, align=self._align)

    def same(self, place: OffsetIndex | int) -> VectorValue:
        """Load one element and broadcast it to all lanes."""
        return self.pen.same(self.pen.builder.load(self._at(place, 0)))

"""An ADIOS2 step as a `Store` of named arrays, including those without a global shape."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from workflow.data.types import Array
from workflow.errors import DataError, StreamBroken
from workflow.streams.adios.engine import (
    DTYPES,
    WRITER_GONE,
    EngineStep,
    bindings,
    error_message,
)
from workflow.streams.layouts.store import ArrayInfo, slices
from workflow.streams.openpmd.step import Span


class ArrayStep(EngineStep):
    """The blocks of a local array are joined along their first axis, in the order of the ranks."""

    def __init__(self, *arguments: Any) -> None:
        self._local: dict[str, list[Span] | None] = {}  # blocks within the joined array, once known
        super().__init__(*arguments)

    def _note_local(self, name: str) -> None:
        self._local[name] = None

    def names(self) -> Collection[str]:
        return [*self.variables(), *self._local]

    def info(self, name: str) -> ArrayInfo | None:
        if name in self.variables():
            shape = self.shape(name)
        elif name in self._local and (blocks := self.spans(name)):
            filled = {count[1:] for _, count in blocks if count[0]} or {blocks[0][1][1:]}
            if len(filled) > 1:
                problem = (
                    f"the blocks of the local array {name} differ in more than their first axis"
                )
                self._warnings.warn(name, f"{problem}; it is skipped")
                return None
            shape = (sum(count[0] for _, count in blocks), *filled.pop())
        else:
            return None
        dtype = np.dtype(DTYPES[self._io.InquireVariable(name).Type()])
        return ArrayInfo(shape=shape, dtype=dtype, local=name in self._local)

    def attributes_of(self, owner: str) -> dict[str, Any]:
        parts = {name: name.rpartition("/") for name in self.attributes()}
        return {key: self.attribute(name) for name, (of, _, key) in parts.items() if of == owner}

    def spans(self, variable: str) -> list[Span]:
        if variable not in self._local:
            return super().spans(variable)
        if (blocks := self._local[variable]) is None:
            blocks, row = [], 0
            for count in [n for _, n in super().spans(variable)] or self._counts(variable):
                size = count or (0,)  # BP4 gives an empty vector no axes
                blocks.append(((row, *(0,) * (len(size) - 1)), size))
                row += size[0]
            self._local[variable] = blocks
        return blocks

    def _counts(self, name: str) -> list[tuple[int, ...]]:
        """Return the shapes of the blocks of a byte array that the bindings cannot list.

        They fail on a minimum or maximum that is not ASCII, as that of an empty block is.
        """
        variable, counts = self._io.InquireVariable(name), list[tuple[int, ...]]()
        with suppress(ValueError):  # there is no further block
            while True:
                variable.SetBlockSelection(len(counts))
                counts.append(tuple(variable.Count()))
        variable.SetBlockSelection(0)
        return counts

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        others = [selection for selection in wanted if selection[0] not in self._local]
        read = iter(super().fetch(others) if others else ())
        return [
            self._fetch_local(name, span) if name in self._local else next(read)
            for name, span in wanted
        ]

    def _fetch_local(self, name: str, span: Span) -> Array:
        """Read the blocks that a selection touches."""
        if self._broken:
            raise StreamBroken(self._broken)
        info, (start, count) = self.info(name), span
        assert info is not None
        touched = {
            i: (first[0], size[0])
            for i, (first, size) in enumerate(self.spans(name))
            if size[0] and first[0] < start[0] + count[0] and start[0] < first[0] + size[0]
        }
        low = min((first for first, _ in touched.values()), default=start[0])
        rows = np.empty((sum(n for _, n in touched.values()), *info.shape[1:]), info.dtype)
        try:
            variable = self._io.InquireVariable(name)
            for i, (first, n) in touched.items() if rows.size else ():
                variable.SetBlockSelection(i)
                self._engine.Get(variable, rows[first - low : first - low + n], bindings.Mode.Sync)
        except Exception as e:
            self._abandoned.append(rows)
            if WRITER_GONE in str(e):
                self._broken = f"its producer died during a transfer: {error_message(e)}"
                raise StreamBroken(self._broken) from e
            raise DataError(f"{name} cannot be read: {error_message(e)}") from e
        self.bytes_read += rows.nbytes
        return rows[slices(((start[0] - low, *start[1:]), count))]

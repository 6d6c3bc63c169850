"""Compile functions with numba, and cache them where the disk allows it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import numba
from numba.core.caching import FunctionCache


class _OptionalCache(FunctionCache):
    """numba's own raises if it cannot save a function that it has compiled, as on a full disk."""

    def save_overload(self, sig: Any, data: Any) -> None:
        try:
            super().save_overload(sig, data)  # type: ignore[no-untyped-call]
        except OSError:
            with suppress(OSError):
                self.flush()  # type: ignore[no-untyped-call]  # its index may name an older file


def cached_njit(
    signatures: Sequence[Any] = (), **options: Any
) -> Callable[[Callable[..., Any]], Any]:
    """Like `numba.njit(signatures, cache=True)`, but a cache that cannot be written is no error."""

    def decorate(function: Callable[..., Any]) -> Any:
        kernel: Any = numba.njit(**options)(function)
        with suppress(RuntimeError):  # numba has found no folder that it can write to
            kernel._cache = _OptionalCache(function)  # type: ignore[no-untyped-call]
        for signature in signatures:
            kernel.compile(signature)
        if signatures:
            kernel.disable_compile()
        return kernel

    return decorate

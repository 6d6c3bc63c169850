"""Pause the garbage collector during work that creates many lasting objects.

It takes 30 % of the time to import PyTorch, and a third of the time to parse a journal.
"""

from __future__ import annotations

import gc
import operator
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

FROZEN_BY_PYTHON = 1000  # some versions start with a few hundred frozen objects
NEW_OBJECTS = 20_000  # between collections; the reports of one block are thousands of objects

_frozen = False


@contextmanager
def collection_paused() -> Iterator[None]:
    """Pause the collector while the body runs, unless it is disabled already."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if enabled:
            resume_collection()


@contextmanager
def collections_spaced() -> Iterator[None]:
    """Collect rarely, and only among new objects, while the body runs."""
    thresholds = gc.get_threshold()
    if thresholds[0]:  # 0 disables the collector
        gc.set_threshold(max(thresholds[0], NEW_OBJECTS))
    try:
        with existing_objects_frozen():
            yield
    finally:
        gc.set_threshold(*thresholds)


@contextmanager
def existing_objects_frozen() -> Iterator[None]:
    """Collect only among new objects while the body runs."""
    global _frozen
    if _are_frozen():  # by the program, or by another run
        yield
        return
    gc.freeze()
    _frozen = True
    try:
        yield
    finally:
        gc.unfreeze()
        _frozen = False


def resume_collection() -> None:
    """Enable the collector without scanning the new objects once for every generation."""
    if not _are_frozen():  # otherwise the program wants them frozen
        gc.freeze()
        gc.unfreeze()  # into the oldest generation
    gc.enable()


def _are_frozen() -> bool:
    """Return whether objects were frozen. A yes is remembered, as counting them takes 0.1 s."""
    global _frozen
    _frozen = _frozen or gc.get_freeze_count() >= FROZEN_BY_PYTHON
    return _frozen


@dataclass(frozen=True)
class PausingCollection:
    """Unpickles as `value`, and first pauses the collector for the imports that this causes.

    The receiving process must call `resume_collection`.
    """

    value: object

    def __reduce__(self) -> tuple[object, tuple[object, ...]]:
        return operator.getitem, ((_Pause(), self.value), 1)


class _Pause:
    def __reduce__(self) -> tuple[object, tuple[()]]:
        return gc.disable, ()

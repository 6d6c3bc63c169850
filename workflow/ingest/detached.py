"""Lists of samples or frames whose stored arrays travel without their sources.

The driver owns the objects of large frames, but has no need to read what is made of them. It passes
such a list on unopened, together with a source for each piece. The receiver joins the two.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from workflow.data.arrays import stored
from workflow.data.arrays.stored import Source
from workflow.data.types import Frame, Sample
from workflow.runtime.executor import ConcatRefs, Executor


@dataclass(frozen=True, eq=False)
class DetachedList:
    """A list that an actor has returned. Both mappings are by the ID of a piece.

    Attributes:
        items: The reference to it.
        sources: Those that its pieces lack.
        boxes: The index of the first box that has each of these pieces.
    """

    items: Any
    sources: Mapping[str, Source]
    boxes: Mapping[str, int]


def attached[Item: Sample | Frame](
    items: Iterable[Item], sources: Mapping[str, Source]
) -> list[Item]:
    """Return samples or frames whose pieces have these sources, by ID."""
    if not sources:
        return list(items)
    return [_with_sources(item, sources) for item in items]


def _with_sources(item: Any, sources: Mapping[str, Source]) -> Any:
    arrays = {name: stored.with_sources(array, sources) for name, array in item.arrays.items()}
    return replace(item, arrays=arrays)


def reference_of(entry: Any) -> Any:
    """Return what `Executor.fetch` takes for a list, a reference to one or a `DetachedList`."""
    return entry.items if isinstance(entry, DetachedList) else entry


def sources_in(entries: Iterable[Any]) -> dict[str, Source]:
    """Return the sources that the `DetachedList`s among the entries lack."""
    sources: dict[str, Source] = {}
    for entry in entries:
        if isinstance(entry, DetachedList):
            sources.update(entry.sources)
    return sources


def concatenated(entries: Iterable[Any]) -> ConcatRefs:
    """Return lists as one argument of a call, which also has to pass their `sources_in`."""
    return ConcatRefs([*map(reference_of, entries)])


def fetch_list(executor: Executor, entry: Any) -> list[Any]:
    """Return a list with all its sources, or raise PayloadLost."""
    return attached(executor.fetch(reference_of(entry)), sources_in([entry]))

"""What a library finds in an open file."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from workflow.data.types import Array
from workflow.streams.openpmd.step import Span


@dataclass(kw_only=True)
class ApiContents:
    """The metadata of an iteration, under the full names that ADIOS2 would use."""

    number: int
    base: str
    variables: dict[str, tuple[int, ...]] = field(default_factory=dict)  # name -> shape
    itemsizes: dict[str, int] = field(default_factory=dict)  # of the variables
    attributes: dict[str, Any] = field(default_factory=dict)
    hosts: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)  # about what was left out


@dataclass(frozen=True)
class Skipped:
    """An iteration that cannot be read."""

    reason: str


class OpenFile(Protocol):
    """A file whose iterations are opened one after the other."""

    def next(self) -> ApiContents | Skipped | None:
        """Open the next iteration. Return None after the last one."""
        ...

    def spans(self, variable: str) -> list[Span]:
        """See `StreamStep.spans`."""
        ...

    def fetch(self, wanted: Sequence[tuple[str, Span]]) -> list[Array]:
        """See `StreamStep.fetch`."""
        ...

    def release(self) -> None:
        """Close the open iteration."""
        ...

    def close(self) -> None: ...

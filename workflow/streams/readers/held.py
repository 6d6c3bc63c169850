"""The rule, common to all readers, that only one iteration is held at a time."""

from __future__ import annotations

from workflow.data.protocols import Arrival
from workflow.errors import StreamError


def require_released(reader: str, held: Arrival | None) -> None:
    """Raise StreamError if the named reader still holds an iteration."""
    if held is not None:
        raise StreamError(
            f"{reader}: iteration {held.iteration} is still held; release() it before the next "
            "poll()."
        )

"""Turn what replay sends to a learner into batches of arrays."""

from collections.abc import Iterator, Sequence
from typing import Any

from workflow.types import Batch


def gathered(items: Sequence[Any]) -> Iterator[Batch]:
    """Yield the batch that each of ``items`` describes, in order.

    A batch is valid until the next one is requested, because its memory may be reused.
    """
    yield from items

"""Stored frames in Ray's object store."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import ray
import ray.exceptions
from ray.experimental import get_local_object_locations, get_object_locations

from workflow.data.types import Array
from workflow.errors import PayloadLost


@dataclass(eq=False)
class RaySource:
    """A `workflow.data.arrays.stored.Source`. Ray counts its copies in all processes and objects.

    Attributes:
        reference: The object, which the driver owns. A move replaces it with a copy, and so frees
            the original for all arrays that share this source.
        home: ID of the driver's node, or "" if there are no others.
        shard: The replay shard on whose node it belongs, once `Executor.move` has been called.
    """

    reference: Any
    home: str = ""
    shard: int | None = None
    spills = True

    def is_only_on(self, node_id: str) -> bool:
        """Return whether a node has the only copy, as far as the driver knows."""
        where = get_local_object_locations([self.reference]).get(self.reference, {})
        return where.get("node_ids") == [node_id]

    def exists(self) -> bool:
        if not self.home:
            return True
        where = get_object_locations([self.reference]).get(self.reference, {})
        if (nodes := where.get("node_ids")) and self.home not in nodes:
            return True
        try:  # Ray replaces a lost object with an error on its owner's node
            RaySource.fetch([self])
        except PayloadLost:
            return False
        return True

    @staticmethod
    def fetch(sources: Sequence[RaySource]) -> list[Mapping[str, Array]]:
        try:
            return list(ray.get([source.reference for source in sources]))
        except ray.exceptions.RayError as e:
            raise PayloadLost(f"a stored frame was lost ({type(e).__name__})") from e

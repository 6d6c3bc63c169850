"""Stored frames in Ray's object store."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import ray
import ray.exceptions
from ray.experimental import get_object_locations

from workflow.errors import PayloadLost
from workflow.types import Array


@dataclass(frozen=True)
class RaySource:
    """A `workflow.stored.Source`. Ray counts its copies in all processes and objects."""

    reference: Any
    spills = True

    def exists(self) -> bool:
        where = get_object_locations([self.reference]).get(self.reference)
        if where is None:
            return False
        if where["node_ids"]:
            return True
        try:  # it is small, spilled or lost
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

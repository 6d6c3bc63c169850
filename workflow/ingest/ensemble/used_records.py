"""Copy from a member's stream only the records that the run uses, so that no others are sent."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field, replace

from workflow.streams.openpmd.iteration import Iteration, open_layout, records_to_copy
from workflow.streams.openpmd.schema import Layout
from workflow.streams.openpmd.step import StreamWarnings


@dataclass
class UsedRecords:
    """The records and components that a chain reads.

    Attributes:
        used: All of them.
        mandatory: An output that lacks any of these is copied whole, as it may be joined with a
            secondary stream.
    """

    used: Collection[str]
    mandatory: Collection[str]
    _chosen: tuple[object, set[str] | None] | None = field(default=None, init=False)

    def copy(self, arrival: Iteration) -> Layout:
        """Return the used part of an output, with the boxes of the whole."""
        form = arrival.offers(), _geometry(arrival)
        if self._chosen is None or self._chosen[0] != form:
            records, layout = self._first_copy(arrival)
            self._chosen = form, records
        else:
            layout = arrival.copy(self._chosen[1])
        return replace(layout, offered_bytes=arrival.size())

    def _first_copy(self, arrival: Iteration) -> tuple[set[str] | None, Layout]:
        offered = arrival.offers()
        if all(records_to_copy([name], offered, placed=False) for name in self.mandatory):
            used = records_to_copy(self.used, offered)
            largest = {name.partition("/")[0] for name, _ in arrival.meshes.on_grid()[:1]}
            for records in (used, used | largest):  # the largest mesh can define the boxes
                layout = arrival.copy(records)
                part = open_layout(layout, "member", StreamWarnings("member"))
                if _geometry(part) == _geometry(arrival):
                    return records, layout
        return None, arrival.copy()


def _geometry(arrival: Iteration) -> list[object]:
    return [(box.offset, box.extent, box.domain) for box in arrival.boxes]

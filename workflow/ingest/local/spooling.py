"""Read the whole grid of a large output into arrays on disk, one slab at a time."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from workflow.data.arrays import scratch
from workflow.data.protocols import Arrival
from workflow.data.tiles import make_slabs
from workflow.data.types import Array, Box, Dropped, Frame


def read_to_disk(arrival: Arrival, whole: Box, records: Sequence[str]) -> Frame | Dropped | None:
    """Return the frame of the only tile, or None if it is small or has arrays beside its grid."""
    slabs = make_slabs(whole.domain) if whole.domain else ()
    if len(slabs) < 2:
        return None
    arrays: dict[str, Array] = {}
    for slab in slabs:
        (frame,) = arrival.read([slab], records)
        if isinstance(frame, Dropped):
            return replace(frame, key=frame.key._replace(box=whole.index))
        if any(values.shape != slab.extent[::-1] for values in frame.arrays.values()):
            return None
        first = slab.offset[-1] - whole.offset[-1]
        for path, values in frame.arrays.items():
            if path not in arrays:
                arrays[path] = scratch.create(whole.extent[::-1], values.dtype)
            arrays[path][first : first + len(values)] = values
    assert not isinstance(frame, Dropped)
    return replace(frame, box=whole, arrays=arrays)

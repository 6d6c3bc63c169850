"""The released join, which pairs the boxes of two streams instead of dividing one by the other."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from workflow.types import Box, Dropped, Frame, Key

Frames = Sequence[Frame | Dropped]


@dataclass(frozen=True)
class BufferedIteration:
    """A copy of an iteration with one frame per box, or the reason why copying failed."""

    boxes: tuple[Box, ...]
    frames: Frames
    why: str


def frames_for(
    boxes: Sequence[Box],
    matches: Mapping[int, Box],
    copied: BufferedIteration,
    stream: str,
    iteration: int,
) -> dict[int, Frame | Dropped]:
    """Return a secondary stream's frame for each box of the main stream, or why there is none."""
    pairs = zip(copied.boxes, copied.frames, strict=not copied.why)
    by_index = {box.index: frame for box, frame in pairs}
    frames: dict[int, Frame | Dropped] = {}
    for box in boxes:
        match = matches.get(box.index)
        found = None if match is None else by_index.get(match.index)
        if isinstance(found, Frame):
            frames[box.index] = dataclasses.replace(found, box=box)
            continue
        reason = copied.why or "no matching box"
        if found is not None:
            reason = found.reason
        key = Key(stream, iteration, box.index)
        frames[box.index] = Dropped(key=key, by=f"stream {stream}", reason=reason)
    return frames


def match_boxes(boxes: Sequence[Box], secondary: Sequence[Box], count: int) -> dict[int, Box]:
    """Find the box of a secondary stream that belongs to each box of the main stream.

    Boxes with an offset are matched by position. Others (PIConGPU's radiation has one row per rank)
    are matched by index if both streams have equally many. A single box without particles or
    position is a sum over ranks and matches every box.

    Args:
        boxes: Some boxes of the main stream.
        secondary: All boxes of the secondary stream.
        count: Number of all boxes of the main stream.

    Returns:
        The secondary box by index of the main box. Unmatched boxes are omitted.
    """
    if secondary and secondary[0].tile:
        matches = {}
        for box in boxes:
            tile = secondary[box.index]
            # Tiles of different grids cover different regions.
            if not tile.offset or (box.offset, box.extent) == (tile.offset, tile.extent):
                matches[box.index] = tile
        return matches
    by_region = {(box.offset, box.extent): box for box in secondary if box.offset}
    if by_region:
        found = {box.index: by_region.get((box.offset, box.extent)) for box in boxes}
        return {index: box for index, box in found.items() if box is not None}
    if len(secondary) == count:
        return {box.index: secondary[box.index] for box in boxes}
    if len(secondary) == 1 and secondary[0].particles is None:
        return {box.index: secondary[0] for box in boxes}
    return {}

"""The index of a checkpoint's stored frames."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any


def current_index(index: dict[str, Any], files: Mapping[str, Sequence[int]]) -> dict[str, Any]:
    """Return the content of frames.json in the present format, given the checkpoint's file list.

    Up to format 7, each piece had a file of its own name, on no particular node.
    """
    if "locations" in index:
        return index
    locations = {name: [name, 0, *files[f"frames/{name}.bin"], None] for name in index["pieces"]}
    return index | {"locations": locations}


def without_frames(files: Iterable[str]) -> list[str]:
    """Return a checkpoint's list of files without the frames, which it had up to format 7."""
    return [name for name in files if not name.startswith("frames/")]

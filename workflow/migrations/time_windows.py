"""The saved state of time windows."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

ADDED = {"growth": [], "ranges": {}, "delivered": True, "given": []}
MOVED = ("components", "spacing_m")  # from "source" to the contract of a checkpoint


def current_time_windows(
    about: Mapping[str, Any], arrays: Mapping[str, Any]
) -> tuple[dict[str, Any], Mapping[str, Any]]:
    """Return the "about" and the arrays of a state in the present format."""
    current = ADDED | dict(about)
    source = about.get("source") or {}
    current["source"] = {name: value for name, value in source.items() if name not in MOVED}
    if about["format"] > 1:
        return current, arrays
    # Format 1 stacked the outputs of a track, and lacks the times of members.
    tracks: list[Any] = []
    outputs = {}
    for i, ((member, box), track) in enumerate(about["tracks"]):
        if member >= 0:
            continue
        for j, (_, values) in enumerate(zip(track, arrays[f"data/{i}"], strict=True)):
            outputs[f"data/{len(tracks)}/{j}/0"] = values
        tracks.append(((member, box), [[*output, -1, {}, None, 0] for output in track]))
    return current | {"tracks": tracks}, outputs


def is_same_corner(earlier: list[int], corner: list[int]) -> bool:
    """Compare a track's corner with a new one. A mesh's begins with -1, and was once just [0]."""
    return earlier == corner or (earlier == [0] and corner[0] == -1)

"""The validation samples among the arrays of a checkpoint."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import numpy as np

PREFIXES = ("held_out/", "held_out/whole/")


def current_samples(version: int, arrays: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arrays of a checkpoint of format `version`, with complete "places"."""
    current = dict(arrays)
    for prefix in PREFIXES if version < 14 else ():
        if f"{prefix}about" not in arrays:
            continue
        _, windows, samples = json.loads(arrays[f"{prefix}about"].tobytes())
        places = _unknown_places(len(windows), len(samples))
        if f"{prefix}places" in arrays:
            places |= json.loads(arrays[f"{prefix}places"].tobytes())
        current[f"{prefix}places"] = np.frombuffer(json.dumps(places).encode(), np.uint8)
    return current


def _unknown_places(windows: int, samples: int) -> dict[str, list[Any]]:
    return {
        "turns": [None] * windows,
        "regimes": [None] * windows,
        "boxes": [[None, []]] * samples,
        "fingerprints": [0] * samples,
        "parameters": [{}] * samples,
        "spreads": [[]] * samples,
    }

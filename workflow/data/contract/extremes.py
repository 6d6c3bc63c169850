"""The lowest and highest value of each field component in the stream that a model has seen."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from workflow.data.contract.description import DataContract
from workflow.data.types import Array

KEY = "extremes"  # in an export's header
VERSION = 1

Extremes = Mapping[str, Sequence[float]]  # by component, in SI units


def to_header(extremes: Extremes) -> dict[str, Any]:
    """Return the entry of an export's header, if anything is known."""
    return {KEY: {"version": VERSION, "components": dict(extremes)}} if extremes else {}


def from_header(about: Mapping[str, Any]) -> Extremes:
    """Invert `to_header`. Earlier exports have none."""
    stored = about.get(KEY) or {}
    return dict(stored["components"]) if stored.get("version") == VERSION else {}


def by_channel(extremes: Extremes, contract: DataContract, array: str) -> Array | None:
    """Return those of an array's channels, (2, channels), with NaN where they are unknown."""
    labels = [channel.label.partition("[")[0] for channel in contract.channels([array])]
    if extremes.keys().isdisjoint(labels):
        return None
    return np.array([extremes.get(label, (np.nan, np.nan)) for label in labels], np.float64).T

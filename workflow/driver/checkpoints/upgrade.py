"""Bring the resume state of a checkpoint up to the present format, as it is loaded.

A format that adds state gets one step here, so that the parts of a run load only what they save.
The ledger, the time windows and the validation samples read their own earlier forms, because
evaluation and released functions load them without a run.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from workflow.ingest.holding_out import HeldOutSelector
from workflow.state.checkpoint import ResumeState, read_checkpoint, read_metadata, read_resume_state
from workflow.training.replay.statistics import RUNNING, TRAINED
from workflow.types import Array
from workflow.utils.prefixes import under, with_prefixes

NO_TOTALS = {"wall_s": 0.0, "restarts": 0, "damaged_frames": 0, "stage_s": {}}


@dataclass(frozen=True)
class _Stored:
    """The parts of a `ResumeState`, which the steps change in place."""

    path: Path
    arrays: dict[str, Array]
    plain: dict[str, Any]


def read_upgraded(path: Path) -> ResumeState:
    """Read the resume state of a checkpoint of any format."""
    rest = read_resume_state(path)
    written = read_metadata(path).get("format", 1)
    stored = _Stored(path, dict(rest.arrays), dict(rest.plain))
    for version, step in STEPS.items():
        if written < version:
            step(stored)
    return ResumeState(arrays=stored.arrays, plain=stored.plain)


def before_any_data(stream: str) -> ResumeState:
    """Return the state of a run of which only the weights were saved."""
    position = {
        "stream": stream,
        "after": -1,
        "ahead": [],
        "recent": [],
        "iterations": 0,
        "fingerprint": [],
        "held_out": HeldOutSelector(0).state(ahead=0),
        "read_s": 0,
        "compute_s": 0,
    }
    return ResumeState(plain={"position": position, "journal": 0, "unnumbered": [], **NO_TOTALS})


def _to_format_2(stored: _Stored) -> None:
    stored.plain.setdefault("unnumbered", [])
    stored.plain["position"].setdefault("held_out", {"seen": 0, "chosen": []})
    stored.plain["feed"]["pacing"].setdefault("after_end", 0)


def _to_format_4(stored: _Stored) -> None:
    stored.plain["feed"].setdefault("rewound", False)


def _to_format_6(stored: _Stored) -> None:
    stored.plain["feed"].setdefault("repeats_until", 0)


def _to_format_8(stored: _Stored) -> None:
    stored.plain.update(NO_TOTALS | stored.plain)


def _to_format_10(stored: _Stored) -> None:
    stored.plain["position"].setdefault("fingerprint", [])


def _to_format_11(stored: _Stored) -> None:
    """There was one set of moments. Only a dataset had those of its coming steps as well."""
    feed = stored.plain["feed"]
    feed["pacing"].setdefault("has_ended", False)
    _, moments, _ = read_checkpoint(stored.path)
    groups = {RUNNING: moments, TRAINED: moments}
    for prepared in feed["prepared"]:
        groups[str(prepared["step"])] = under(f"moments/{prepared['step']}/0/", stored.arrays)
    stored.arrays.update(with_prefixes({"statistics": with_prefixes(groups)}))


def _to_format_12(stored: _Stored) -> None:
    """Samples had no descriptors."""
    stored.plain["position"]["held_out"].update(regimes=[], emptied_at=0)
    for name, tags in under("replay/", stored.arrays).items():
        if name.endswith("/about/tag"):
            for column in ("pace", "spread"):
                unknown = np.full(len(tags), np.nan)
                stored.arrays[f"replay/{name.removesuffix('tag')}{column}"] = unknown


STEPS: Mapping[int, Callable[[_Stored], None]] = {
    2: _to_format_2,
    4: _to_format_4,
    6: _to_format_6,
    8: _to_format_8,
    10: _to_format_10,
    11: _to_format_11,
    12: _to_format_12,
}

"""The resume state of a checkpoint. A format that adds state gets one step here."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from workflow.migrations.ledger import packed_ledger
from workflow.system.prefixes import under, with_prefixes


@dataclass(frozen=True)
class _Stored:
    """The parts of a resume state, which the steps change in place."""

    arrays: dict[str, Any]
    plain: dict[str, Any]
    read_moments: Callable[[], Mapping[str, Any]]


def upgrade_resume_state(
    version: int,
    arrays: dict[str, Any],
    plain: dict[str, Any],
    read_moments: Callable[[], Mapping[str, Any]],
) -> None:
    """Change the arrays and the JSON values of a checkpoint of format `version` in place."""
    stored = _Stored(arrays, plain, read_moments)
    for target, step in STEPS.items():
        if version < target:
            step(stored)


def _to_format_2(stored: _Stored) -> None:
    stored.plain.setdefault("unnumbered", [])
    stored.plain["position"].setdefault("held_out", {"seen": 0, "chosen": []})
    stored.plain["feed"]["pacing"].setdefault("after_end", 0)


def _to_format_3(stored: _Stored) -> None:
    """The ledger had no packed entries."""
    empty = {
        "pages": np.empty(0, np.uint8),
        "page_bytes": np.empty(0, np.int64),
        "draws": np.zeros(2, np.int64),
    }
    stored.arrays.update(with_prefixes({"ledger": empty}))


def _to_format_4(stored: _Stored) -> None:
    stored.plain["feed"].setdefault("rewound", False)


def _to_format_6(stored: _Stored) -> None:
    stored.plain["feed"].setdefault("repeats_until", 0)


def _to_format_8(stored: _Stored) -> None:
    totals = {"wall_s": 0.0, "restarts": 0, "damaged_frames": 0, "stage_s": {}}
    stored.plain.update(totals | stored.plain)


def _to_format_10(stored: _Stored) -> None:
    stored.plain["position"].setdefault("fingerprint", [])


def _to_format_11(stored: _Stored) -> None:
    """There was one set of moments. Only a dataset had those of its coming steps as well."""
    feed = stored.plain["feed"]
    feed["pacing"].setdefault("has_ended", False)
    moments = stored.read_moments()
    groups = {"running": moments, "trained": moments}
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


def _to_format_14(stored: _Stored) -> None:
    """Counters and records that earlier formats gained over time may be absent."""
    counters = {"skipped_in_row": 0, "unprotected": 0, "lost": 0, "redrawn": 0, "suspects": {}}
    stored.plain["training"] = counters | stored.plain["training"]
    stored.plain["feed"].setdefault("awaits_samples", False)
    stored.arrays.setdefault("held_out/units", np.array(0, np.int64))
    stored.arrays.setdefault("held_out/trained", np.empty(0, np.uint64))
    no_scores = np.frombuffer(b'{"newest": -1, "scores": []}', np.uint8)
    stored.arrays.setdefault("held_out/new_outputs", no_scores)
    # Some runs thinned their validation windows by a stride, which now applies only to members.
    counts = stored.arrays.get("held_out/counts")
    if counts is not None and "held_out/members" not in stored.arrays:
        stored.arrays["held_out/counts"] = np.array([1, counts[1]], np.int64)


def _to_format_15(stored: _Stored) -> None:
    """Outputs were held out only by their numbers, and the scores of new ones were kept."""
    stored.plain["position"]["held_out"].update(chosen_s=[], visited=[])
    scored = json.loads(np.asarray(stored.arrays["held_out/new_outputs"]).tobytes())
    due_step = scored["scores"][-1][2] + 20 if scored["scores"] else 0
    stored.arrays["held_out/new_outputs"] = np.array([scored["newest"], due_step], np.int64)


def _to_format_16(stored: _Stored) -> None:
    """The position in a live stream was known only by its iteration."""
    stored.plain["bookmarks"] = {}
    stored.arrays.update(with_prefixes({"ledger": packed_ledger(under("ledger/", stored.arrays))}))


STEPS: Mapping[int, Callable[[_Stored], None]] = {
    2: _to_format_2,
    3: _to_format_3,
    4: _to_format_4,
    6: _to_format_6,
    8: _to_format_8,
    10: _to_format_10,
    11: _to_format_11,
    12: _to_format_12,
    14: _to_format_14,
    15: _to_format_15,
    16: _to_format_16,
}

"""The verdict in a checkpoint's folder. The final validation follows the checkpoint itself."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from workflow.migrations.verdicts import verdict_in_summary
from workflow.state.liveness import read_summary

VERDICT = "verdict.json"


def read_verdict(checkpoint: Path, facts: Mapping[str, Any]) -> Any:
    """Return the stored verdict on the checkpoint with this metadata, or None."""
    if facts.get("format", 1) < 15:
        return verdict_in_summary(read_summary(checkpoint.resolve().parents[1]) or {}, facts)
    with suppress(OSError, ValueError):
        return json.loads((checkpoint / VERDICT).read_text())
    return None

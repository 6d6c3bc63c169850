"""Cache the page state so that a long run's page opens quickly.

`page.state` in the run folder holds the state and the journal offsets it covers. If it is missing
or unusable, the journal is read from the start. Run folders are untrusted, so only plain values,
arrays and the types in `CLASSES` are restored.
"""

from __future__ import annotations

import json
import logging
import os
import zlib
from collections import Counter, deque
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np

from workflow.monitor import curve, run_stats, terminal
from workflow.page import charts, plasma, series, state
from workflow.state import forgetting, ledger, liveness
from workflow.state.journal_reader import JournalTail
from workflow.types import Array

log = logging.getLogger(__name__)

NAME = "page.state"
MODULES = (charts, curve, forgetting, ledger, state, plasma, series, run_stats, terminal, liveness)
CLASSES = {
    kind.__name__: kind
    for kind in (
        charts.ChartInfo,
        charts.ImageChart,
        charts.HistogramChart,
        charts.ProfileChart,
        charts.Chart,
        charts.TimelineChart,
        charts.EventChart,
        charts.StepMeans,
        charts.Slope,
        curve.Curve,
        forgetting.ForgettingMatrix,
        forgetting.ForgettingRow,
        ledger.ByteCounts,
        state.PageState,
        plasma.ReplayAges,
        series.DownsampledSeries,
        run_stats.DigestTracker,
        run_stats.EnsembleProgress,
        run_stats.RunStats,
        terminal.LiveView,
        liveness.LivenessMonitor,
        liveness.HeartbeatRecord,
    )
}
SEQUENCES: dict[str, Callable[[list[Any]], Any]] = {"list": list, "tuple": tuple, "set": set}


def save(folder: Path, known: state.PageState, tail: JournalTail) -> None:
    """Write the cache atomically. Raise OSError if that fails."""
    arrays: list[Array] = []
    head = {
        "code": _code(),
        "places": tail.places(),
        "known": _plain(known, arrays),
        "arrays": [(array.dtype.str, len(array)) for array in arrays],
    }
    torn = folder / f".{NAME}.{os.getpid()}"
    try:
        with torn.open("wb") as file:
            file.write(json.dumps(head).encode("ascii") + b"\n")
            for array in arrays:
                array.tofile(file)
        torn.replace(folder / NAME)
    finally:
        torn.unlink(missing_ok=True)


def load(folder: Path, tail: JournalTail) -> state.PageState | None:
    """Return the cached state and advance `tail` past it, or None if the cache is unusable."""
    try:
        with (folder / NAME).open("rb") as file:
            head = json.loads(file.readline())
            if head["code"] != _code():
                return None  # written by another Billow version
            arrays = [_array(file, np.dtype(kind), int(n)) for kind, n in head["arrays"]]
        known = _restored(head["known"], arrays, folder)
        if isinstance(known, state.PageState) and tail.go_on(head["places"]):
            return known
    except FileNotFoundError:
        return None
    except Exception as e:  # an untrusted file may contain anything
        log.warning("Ignoring the page cache %s: %s", folder / NAME, e)
    return None


def _array(file: BinaryIO, kind: np.dtype[Any], count: int) -> Array:
    array: Array = np.fromfile(file, kind, count)
    if kind.kind not in "fi" or len(array) != count:
        raise ValueError("an array is truncated or has an invalid type")
    return array


def _code() -> int:
    """Return a checksum of the cached classes' source, which serves as the format version."""
    files = [Path(str(module.__file__)) for module in MODULES]
    return zlib.crc32(b"".join(file.read_bytes() for file in files))


def _plain(value: Any, arrays: list[Array]) -> Any:
    """Encode a value for JSON. Objects become [kind, ...]; arrays are appended to `arrays`."""
    if value is None or isinstance(value, bool | int | float | str):
        return value
    if isinstance(value, np.ndarray):
        arrays.append(value)
        return ["array", len(arrays) - 1]
    if isinstance(value, Path):
        return ["folder"]
    if isinstance(value, dict):
        pairs = [[_plain(k, arrays), _plain(v, arrays)] for k, v in value.items()]
        return ["Counter" if isinstance(value, Counter) else "dict", *pairs]
    if isinstance(value, deque):
        return ["deque", value.maxlen, *(_plain(item, arrays) for item in value)]
    kind = type(value).__name__
    if kind in SEQUENCES:
        return [kind, *(_plain(item, arrays) for item in value)]
    if CLASSES.get(kind) is not type(value):
        raise TypeError(f"The page state contains a {type(value)}, which cannot be cached.")
    fields = value.state() if isinstance(value, series.DownsampledSeries) else vars(value)
    return [kind, {name: _plain(item, arrays) for name, item in fields.items()}]


def _restored(plain: Any, arrays: Sequence[Array], folder: Path) -> Any:
    """Decode a value encoded by `_plain`."""
    if not isinstance(plain, list):
        return plain
    kind, *rest = plain
    if kind == "array":
        return arrays[rest[0]]
    if kind == "folder":
        return folder
    if kind in CLASSES:
        made = object.__new__(CLASSES[kind])
        fields = {name: _restored(item, arrays, folder) for name, item in rest[0].items()}
        if isinstance(made, series.DownsampledSeries):
            made.load_state(fields)
        else:
            vars(made).update(fields)
        return made
    if kind in ("dict", "Counter"):
        pairs = {_restored(k, arrays, folder): _restored(v, arrays, folder) for k, v in rest}
        return Counter(pairs) if kind == "Counter" else pairs
    if kind == "deque":
        return deque((_restored(item, arrays, folder) for item in rest[1:]), maxlen=rest[0])
    return SEQUENCES[kind]([_restored(item, arrays, folder) for item in rest])

"""Tell apart the quantities of a GRIB file that cfgrib would take for one."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import cfgrib

from workflow.streams.layouts.store import warn_once

UNKNOWN = 0  # the paramId of all parameters that are not in the tables of ecCodes
UNDEFINED = "undef"  # the value of a key that a message lacks
CODES = ("discipline", "parameterCategory", "parameterNumber", "indicatorOfParameter")
DETAILS = (
    "constituentType",
    "aerosolType",
    "percentileValue",
    "derivedForecast",
    "forecastProbabilityNumber",
    "bottomLevel",
)
PLACE = ("typeOfLevel", "level:float", "stepType", "time", "step", "number", "numberOfPoints")

Header = Mapping[str, Any]


def quantities(path: Path, index_path: str) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield the paramId of each quantity, and the further keys that select its messages."""
    keys = ["paramId", "shortName", "startStep", *CODES, *DETAILS, *PLACE]
    stream = cfgrib.messages.FileStream(str(path), errors="raise")
    index = cfgrib.dataset.open_fileindex(stream, index_path, keys)
    by_parameter: dict[int, list[Header]] = defaultdict(list)
    for values, _ in index.field_ids_index:
        header = dict(zip(index.index_keys, values, strict=True))
        by_parameter[header["paramId"]].append(header)
    for parameter, headers in sorted(by_parameter.items()):
        own = [*CODES] if parameter == UNKNOWN else []
        own += [key for key in DETAILS if _tells_apart(headers, key, own)]
        if _tells_apart(headers, "startStep", own):
            warn_once(
                headers[0]["shortName"],
                "several of its periods end at the same time, and only the first of them is read.",
            )
        for values in dict.fromkeys(tuple(header[key] for key in own) for header in headers):
            yield parameter, dict(zip(own, values, strict=True))


def _tells_apart(headers: Sequence[Header], key: str, known: Sequence[str]) -> bool:
    """Return whether two messages of one level and time differ in this key."""

    def count(*keys: str) -> int:
        return len({tuple(header[key] for key in keys) for header in headers})

    return count(*PLACE, *known, key) > count(*PLACE, *known)

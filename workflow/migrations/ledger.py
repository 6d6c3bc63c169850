"""The ledger of a checkpoint, which up to format 15 could have entries outside its pages."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Any

import numpy as np

PAGE_ROWS = 1024
FLAG_VALUES = 8  # a packed entry is flags + FLAG_VALUES * the number of its outcomes


def packed_ledger(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arrays that change when the rows of "boxes" go into the pages and the draws."""
    rows = stored.get("boxes", ())
    if not len(rows):
        return {}
    stream, iteration, box, flags, drawn, replayed, outcomes = rows.T
    loose = np.stack([stream, iteration, box, flags + FLAG_VALUES * outcomes])
    *pages, _ = np.split(stored["pages"], np.cumsum(stored["page_bytes"]))
    columns = np.concatenate([loose, *map(_decode, pages)], axis=1)
    _, firsts = np.unique(columns[:3], axis=1, return_index=True)  # sorted; a row replaces a page's
    parts = np.split(columns[:, firsts], range(PAGE_ROWS, len(firsts), PAGE_ROWS), axis=1)
    packed = [_encode(part) for part in parts]
    return {
        "pages": np.frombuffer(b"".join(packed), np.uint8),
        "page_bytes": np.array([len(page) for page in packed], np.int64),
        "draws": stored["draws"] + np.array([drawn.sum(), replayed.sum()]),
    }


def _decode(page: Any) -> Any:
    columns = np.frombuffer(zlib.decompress(page), "<i8").reshape(4, -1)
    return np.concatenate([columns[:3].cumsum(axis=1), columns[3:]])


def _encode(columns: Any) -> bytes:
    differences = np.concatenate([np.diff(columns[:3], prepend=0), columns[3:]])
    return zlib.compress(differences.astype("<i8").tobytes())

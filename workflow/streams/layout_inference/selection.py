"""Choose the files of a series from which its layout is inferred."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path

from workflow.errors import ConfigError, DataError
from workflow.streams.files.names import family_glob, is_glob
from workflow.streams.files.queue import existing_files
from workflow.streams.layout_inference.names import TIME
from workflow.streams.layouts.formats import open_store
from workflow.streams.layouts.store import Store

MAX_ARRAYS = 64  # that show whether a file is empty


def typical_files(path: Path, engine: str) -> Iterator[Path]:
    """Yield the files that have outputs. Of a glob, only those with the usual arrays.

    Raises:
        ConfigError: A glob matches several kinds of output.
        DataError: No file has a readable output.
    """
    files = existing_files(path, engine)
    if engine == "bp5":
        yield from files
        return
    kinds: dict[frozenset[str], list[Path]] = {}
    errors = []
    for file in files:
        try:
            with closing(open_store(file)) as store:
                names = frozenset(re.sub(r"\d+", "", name) for name in store.names())
                is_empty = not names or _lacks_outputs(store)
        except DataError as e:
            errors.append(e)
            continue
        if not is_empty:
            kinds.setdefault(names, []).append(file)
            if not is_glob(path):
                yield file
    if not kinds:
        raise errors[0] if errors else DataError(f"{path} contains no output yet.")
    if is_glob(path):
        usual = _usual_kind(path, kinds)
        yield from usual[:2] + usual[2:][-1:]  # the first ones may be the ranks of one output


def _lacks_outputs(store: Store) -> bool:
    """Return whether the arrays that are or have times, or else all arrays, are empty."""
    empty, timed = [], []
    for name in islice(store.names(), MAX_ARRAYS):
        if info := store.info(name):
            empty.append(0 in info.shape)
            if any(map(TIME.fullmatch, (name.rpartition("/")[2], *info.dimensions))):
                timed.append(0 in info.shape)
    return bool(empty) and all(timed or empty)


def _usual_kind(path: Path, kinds: dict[frozenset[str], list[Path]]) -> list[Path]:
    usual = max(kinds, key=lambda names: (len(kinds[names]), len(names)))
    for names, files in kinds.items():
        is_variant = names <= usual or usual <= names
        if not is_variant and 2 * len(files) > len(kinds[usual]):
            raise ConfigError(
                f"{path} is ambiguous: {family_glob(kinds[usual][0]).name} and "
                f"{family_glob(files[0]).name} have different arrays. Give the path of one."
            )
    return kinds[usual]

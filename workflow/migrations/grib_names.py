"""The names that a stored layout may have for the fields of a GRIB file, such as "t2m"."""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import cfgrib


def datasets_by_prefix(path: Path, options: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield each of cfgrib's datasets, after the prefix that the names of its variables had."""
    arguments: dict[str, Any] = {"backend_kwargs": options, "decode_cf": False}
    with warnings.catch_warnings(action="ignore"):  # about future defaults
        try:
            whole = cfgrib.open_dataset(str(path), **arguments)
        except cfgrib.DatasetBuildError:
            whole, datasets = None, cfgrib.open_datasets(str(path), **arguments)
    if whole is not None:
        yield "", whole
        return
    counts = Counter[str]()
    for dataset in datasets:
        levels = (one.attrs.get("GRIB_typeOfLevel") for one in dataset.variables.values())
        level = next(filter(None, levels), "other")
        yield f"{level}{'_' * counts[level]}/", dataset
        counts[level] += 1

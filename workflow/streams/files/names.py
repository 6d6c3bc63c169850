"""Globs, and what the names of files say about the series that they belong to."""

from __future__ import annotations

import calendar
import glob
import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

WILDCARD = re.compile(r"[*?]|\[.+\]")
MONTH = "|".join([*calendar.month_name[1:], *calendar.month_abbr[1:]])
NUMBER = r"(?:(?<=[_=])-)?\d+(?:\.\d+)?(?:e[-+]\d+)?"
VARYING = re.compile(rf"{NUMBER}|(?<![a-z])(?:{MONTH})(?![a-z])", re.I)
DATE = re.compile(
    r"(?<!\d)(?:\d{4}-\d\d(?!\d)|(?:19|20)\d\d[_.]\d\d[_.]\d\d|(?:19|20)\d{6}(?=[-_T.]\d))"
    r"(?:[-_T:. ]?\d+)*"
)
OTHER_TIME = re.compile(
    rf"(?<![a-z])(?:{MONTH})(?![a-z])|\d\d[-_.]\d\d[-_.](?:19|20)\d\d(?!\d)"
    r"|(?:(?:^|[-_=])(?:0|[1-9]\d*)|(?:(?<![a-z])t|time)[-_=]?\d+)\.\d+\D*$",
    re.I,
)


def is_named_by_time(file: Path) -> bool:
    """Return whether a name has a date or ends with a decimal number, which %T cannot stand for."""
    return bool(DATE.search(file.name) or OTHER_TIME.search(file.stem))


def is_glob(path: Path) -> bool:
    """Return whether a path has wildcards in the part of it that does not exist."""
    return bool(WILDCARD.search(str(path)) and WILDCARD.search(_split(path)[1]))


def glob_files(pattern: Path) -> list[Path]:
    """Return the matches of a glob, in the order of the numbers in their names."""
    root, rest = _split(pattern)
    files = [root / name for name in glob.glob(rest, root_dir=root, recursive=True)]
    numbers = _only_varying_number(files)
    if numbers and not DATE.search(files[0].name):
        return [file for _, file in sorted(zip(numbers, files, strict=True))]
    return sorted(files, key=lambda file: natural_order(str(file)))


def with_numbers(files: Sequence[Path]) -> dict[int, Path]:
    """Number a glob's files as their names do, so that a missing one shows, or else count them."""
    numbers = _only_varying_number(files)
    whole = {int(number) for number in numbers if number.is_integer() and number >= 0}
    if len(whole) < len(files) or any(map(is_named_by_time, files)):
        return dict(enumerate(files))
    return dict(sorted(zip(map(int, numbers), files, strict=True)))


def natural_order(name: str) -> list[Any]:
    """A sort key that puts "run2" before "run10"."""
    return [int(part) if i % 2 else part for i, part in enumerate(re.split(r"(\d+)", name))]


def names_give_order(files: Sequence[Path]) -> bool:
    """Return whether paths differ only in one number, or in a date that starts with the year."""
    return len({DATE.sub("", str(file)) for file in files}) < 2 or bool(_only_varying_number(files))


def family_glob(file: Path) -> Path:
    """Return a glob for the files whose names differ from this one only in numbers and dates."""
    ending = file.suffix if re.fullmatch(r"\.[A-Za-z]+\d?", file.suffix) else ""
    texts = VARYING.split(file.name.removesuffix(ending))
    name = re.sub(r"\*(?:[-_:.T ]?\*)+", "*", "*".join(map(glob.escape, texts)))
    return file.with_name(name + ending)


def name_prefix(file: Path) -> str:
    """Return the text before the first number or date in a file's name."""
    return VARYING.split(file.stem)[0]


def _split(path: Path) -> tuple[Path, str]:
    root = next((part for part in (path, *path.parents) if os.path.exists(part)), Path(path.anchor))
    return root, str(path.relative_to(root))


def _only_varying_number(files: Sequence[Path]) -> list[float]:
    names = [re.split(f"({NUMBER})", str(file)) for file in files]
    if len({tuple(name[::2]) for name in names}) != 1:
        return []
    varying = [texts for texts in zip(*names, strict=True) if len(set(texts)) > 1]
    return [float(text) for text in varying[0]] if len(varying) == 1 else []

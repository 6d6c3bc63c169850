"""Keep spreadsheets from evaluating the text in Billow's CSV files."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import TextIO

# Spreadsheets skip leading blanks and control characters, and some accept full-width signs.
FORMULA = re.compile(r"[\t\r\n]|[\s\x00-\x1f\u200b\ufeff]*[-=+@\uff0d\uff1d\uff0b\uff20]")


def escape_cell(value: object) -> object:
    """Put an apostrophe before text that could be a formula. Numbers stay as they are."""
    return f"'{value}" if isinstance(value, str) and FORMULA.match(value) else value


def write_table(file: TextIO, columns: Sequence[str], rows: Iterable[Mapping[str, object]]) -> None:
    """Write a header and the rows, with empty cells for missing values."""
    writer = csv.writer(file)
    writer.writerow(map(escape_cell, columns))
    writer.writerows([escape_cell(row.get(name, "")) for name in columns] for row in rows)

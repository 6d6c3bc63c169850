"""Export a run as CSV files, one per event name."""

from __future__ import annotations

import csv
import json
import re
from pathlib import Path
from typing import Any

from workflow.data.types import Array
from workflow.monitor.run_data import RunData
from workflow.system.credentials import hide_credentials
from workflow.system.csv_cells import escape_cell


def write_csv(run: RunData, folder: Path) -> list[Path]:
    """Write or overwrite `learner.loss.csv` and the other tables, and return their paths."""
    folder.mkdir(parents=True, exist_ok=True)
    files: list[Path] = []
    for name, table in run.tables.items():
        plain = re.sub(r"[^A-Za-z0-9_-]+", ".", name).strip(".")[:80] or "unnamed"
        file = folder / f"{plain}.csv"
        if file in files:
            file = folder / f"{plain}.{len(files)}.csv"
        with file.open("w", newline="", encoding="utf-8") as text:
            rows = csv.writer(text)
            rows.writerow(map(format_cell, table))
            columns = [_public_values(*item) for item in table.columns.items()]
            rows.writerows(map(format_cell, row) for row in zip(*columns, strict=True))
        files.append(file)
    return files


def _public_values(name: str, column: Array) -> list[Any]:
    """Return a column without credentials, such as those among the parameters of a member."""
    values: list[Any] = column.tolist()
    return values if column.dtype.kind in "biuf" else [hide_credentials(v, name) for v in values]


def format_cell(value: Any) -> Any:
    """Format a CSV cell, escaping text that a spreadsheet would evaluate as a formula."""
    return json.dumps(value) if isinstance(value, list | dict) else escape_cell(value)

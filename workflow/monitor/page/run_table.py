"""The table that compares runs, for the page and the terminal."""

from __future__ import annotations

import io
import math
import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from decimal import Decimal
from pathlib import Path

from workflow.errors import ConfigError
from workflow.monitor.page.charts import JsonObject
from workflow.monitor.page.config_keys import differing_keys, object_labels, read_keys, read_sizes
from workflow.monitor.page.run_folders import is_run, short_names
from workflow.monitor.page.run_scores import RunScores, ScoreReader
from workflow.monitor.run_stats import one_line, sanitise
from workflow.state.journal import run_file
from workflow.state.liveness import (
    SUMMARY,
    LivenessMonitor,
    RunStatus,
    WithJob,
    read_summary,
    without_job,
)
from workflow.system.csv_cells import write_table

SCORES = {
    "steps": "steps",
    "best": "best validation",
    "best_step": "at step",
    "last": "last validation",
    "vrmse": "VRMSE",
    "set": "set",
}
OF_ROLLOUTS = {"useful_steps": "beats persistence for", "in_range": "steps in range"}
LOSS_KEYS = ("learners.model.loss", "learners.model.use", "transforms.normaliser.use")
OTHER_SETS = (
    "The runs have different validation sets, so only those with the same number under 'set' are "
    "comparable. Give them one with validation.data."
)
OTHER_LOSSES = "The runs differ in {}, so their losses may not be comparable. Their VRMSE is."


@dataclass(frozen=True, kw_only=True)
class RunRow:
    """What is known of one run. `problem` names a file that is missing or damaged."""

    state: str = "reading"
    why: str = ""
    problem: str = ""
    scores: RunScores | None = None
    config: dict[str, str] = field(default_factory=dict)
    sizes: dict[str, float] = field(default_factory=dict)  # of the modules in the config


class RowReader:
    """Keeps the row of one run current, reading its files only when they change."""

    def __init__(self, folder: Path, with_job: WithJob = without_job) -> None:
        self._with_job = with_job
        self._status: RunStatus | None = None  # by the run's own files
        self.folder, self.row = folder, RunRow()
        self._scores, self._liveness = ScoreReader(folder), LivenessMonitor(folder)
        self.started = (_version(folder / "config.yaml") or (0, 0))[1]  # [ns] or last resumed
        self._final: list[tuple[int, int] | None] | None = None  # the files of a run that is over

    def update(self) -> None:
        self._read_files()
        if self._status is not None:
            status = self._with_job(self.folder.resolve(), self._status)
            self.row = replace(self.row, state=status.word, why=one_line(status.why))

    def _read_files(self) -> None:
        files = (run_file(self.folder), self.folder / SUMMARY, self.folder / "config.yaml")
        versions = [_version(file) for file in files]
        if versions == self._final:
            return
        self._final = self._status = None
        self.started = (versions[2] or (0, 0))[1]
        try:
            config, problem = read_keys(self.folder / "config.yaml"), ""
        except ConfigError as e:
            config, problem = {}, one_line(e) if any(versions) else ""  # or its job is queued
        if not is_run(self.folder):
            self.row = RunRow(state="unreadable", problem="The journal is missing.", config=config)
            return
        try:
            scores = self._scores.read()
        except OSError as e:
            self.row = RunRow(state="unreadable", problem=one_line(e), config=config)
            return
        status = self._status = self._liveness.state(time.time())
        summary = read_summary(self.folder) if status.over else None
        if status.over and summary is None and versions[1] is not None:
            problem = f"{SUMMARY} is damaged. {problem}".strip()
        self.row = RunRow(
            problem=problem,
            scores=scores,
            config=config,
            sizes=read_sizes(self.folder),
        )
        self._final = versions if status.over else None


class RunTable:
    """One row per run, with the config keys in which the runs differ."""

    def __init__(self, folders: Sequence[Path], with_job: WithJob = without_job) -> None:
        self._with_job = with_job
        self._readers: list[RowReader] = []
        self._next = 0
        self.add(folders)

    def add(self, folders: Sequence[Path]) -> None:
        """Append rows."""
        readers = [*self._readers, *(RowReader(folder, self._with_job) for folder in folders)]
        self.names = short_names([reader.folder for reader in readers])
        self._readers = readers

    def preferred(self) -> list[int]:
        """Return the runs, newest first, with those that have taken no step at the end."""

        def rank(run: int) -> tuple[bool, int]:
            row = self._readers[run].row
            has_steps = row.state == "reading" or bool(row.scores and row.scores.steps)
            return not has_steps, -self._readers[run].started

        return sorted(range(len(self._readers)), key=rank)

    def read(self, *, within_s: float = math.inf) -> JsonObject:
        """Update rows in turn for up to `within_s`, and return the table.

        It has "rows", "notes", the config "keys" that differ, and the "common" values of the rest.
        """
        until = time.monotonic() + within_s
        for _ in self._readers:
            self._readers[self._next].update()
            self._next = (self._next + 1) % len(self._readers)
            if time.monotonic() >= until:
                break
        known = [reader.row for reader in self._readers]
        configs = [row.config for row in known if row.config]
        keys = differing_keys(configs)
        labels = object_labels({v: row.sizes.get(v) for row in known for v in row.config.values()})
        rows: list[JsonObject] = [
            {
                "name": name,
                "folder": sanitise(reader.folder, 1000),
                "state": reader.row.state,
                "why": reader.row.why,
                "problem": reader.row.problem,
                **vars(reader.row.scores or RunScores()),
                **({} if reader.row.scores else {"steps": None}),
                "values": [
                    sanitise(labels.get(reader.row.config.get(key, ""), "")) for key in keys
                ],
            }
            for name, reader in zip(self.names, self._readers, strict=True)
        ]
        sets: dict[float, int] = {}
        for row in rows:
            own = row.pop("sample_set")
            row["set"] = None if own is None else sets.setdefault(own, len(sets) + 1)
        notes = [OTHER_SETS] * (len(sets) > 1)
        notes += [OTHER_LOSSES.format(sanitise(k)) for k in keys if k.startswith(LOSS_KEYS)][:1]
        common = {
            sanitise(key): sanitise(labels[value])
            for key, value in (configs[0].items() if configs else ())
            if key not in keys
        }
        return {"keys": [*map(sanitise, keys)], "common": common, "rows": rows, "notes": notes}


def table_lines(table: JsonObject) -> Iterator[str]:
    """Format the result of `RunTable.read` as plain text."""
    has_rollouts = any(row.get("in_range") for row in table["rows"])
    columns = SCORES | OF_ROLLOUTS if has_rollouts else SCORES
    lines = [["run", "state", *columns.values(), "config"]]
    for row in table["rows"]:
        scores = [_cell(row[name]) for name in columns]
        pairs = zip(table["keys"], row["values"], strict=True)
        config = " ".join(f"{key}={value}" for key, value in pairs if value)
        lines.append([row["name"], row["state"], *scores, config])
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for line in lines:
        yield "  ".join(map(str.ljust, line, widths)).rstrip()
    yield from table["notes"]
    yield from (f"{row['name']}: {row['problem']}" for row in table["rows"] if row["problem"])


def table_csv(table: JsonObject, runs: Sequence[int]) -> str:
    """Format some rows of the result of `RunTable.read` as CSV, with all digits."""
    titles = {"name": "run", "state": "state"} | SCORES | OF_ROLLOUTS | {"folder": "folder"}
    rows = [
        {title: row[name] for name, title in titles.items()}
        | dict(zip(table["keys"], map(_typed, row["values"]), strict=True))
        for row in map(table["rows"].__getitem__, runs)
    ]
    text = io.StringIO()
    write_table(text, [*titles.values(), *table["keys"]], rows)
    return text.getvalue()


def _typed(value: str) -> str | Decimal:
    """Keep a negative number from being escaped as a formula."""
    return Decimal(value) if re.fullmatch(r"-\d+(\.\d+)?(e[-+]?\d+)?", value) else value


def _cell(value: float | str | None) -> str:
    return "-" if value is None else f"{value:.4g}" if isinstance(value, float) else str(value)


def _version(file: Path) -> tuple[int, int] | None:
    try:
        found = file.stat()
    except OSError:
        return None
    return found.st_size, found.st_mtime_ns

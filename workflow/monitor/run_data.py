"""Load a run's journal as tables of NumPy arrays, for notebooks and scripts.

Each event name becomes a table with one column per field. Names support tab completion.

Example:
    run = billow.load_run("runs/khi-laptop-20260101-120000")
    run.learner.loss.value    # a column of the `learner/loss` events
    run.learner.loss.frame()  # all columns as a pandas DataFrame
"""

from __future__ import annotations

import logging
import math
import os
import re
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from itertools import chain
from operator import itemgetter
from pathlib import Path
from typing import Any

import numpy as np
import yaml

from workflow.data.types import Array
from workflow.errors import DataError
from workflow.migrations.configs import current_config
from workflow.monitor.overview_reader import read_overview
from workflow.monitor.run_stats import RunStats, sanitise
from workflow.scoring.cost import StepCost
from workflow.scoring.model_verdict import describe_scores
from workflow.scoring.phases import weak_phases
from workflow.scoring.rollout_verdict import RolloutVerdict
from workflow.state.journal import Event, decode
from workflow.state.journal_reader import EventBatches, EventSearch, require_journal_files
from workflow.state.liveness import read_summary, run_status
from workflow.system.garbage import collection_paused

NOT_FINITE = ("NaN", "Infinity", "-Infinity")  # the journal's encoding of non-finite numbers
EAGER_BYTES = 2**23  # a longer journal is read when a table is first used
MOST_NAMES = 64  # dicts with more keys are not expanded into columns

log = logging.getLogger(__name__)


class EventTable:
    """All events of one name, with one array per field.

    Access columns as `table.value` or `table["terms/total"]`. As in pandas, `len(table)` counts
    rows and iteration yields column names. Missing values are NaN in numeric columns and None in
    others.

    Attributes:
        name: The event name, such as "learner/loss".
        columns: Arrays of shape (events,), including `t` (Unix time) and `run_s` (seconds since the
            run began).
    """

    def __init__(self, name: str, columns: dict[str, Array]) -> None:
        self.name = name
        self.columns = columns

    def __getitem__(self, column: str) -> Array:
        return self.columns[column]

    def __getattr__(self, name: str) -> Array:
        if "columns" not in self.__dict__:  # being copied or unpickled
            raise AttributeError(name)
        for column in self.columns:
            if identifier(column) == name:
                return self.columns[column]
        raise AttributeError(f"{self.name} has no column '{name}'. Available: {', '.join(self)}")

    def __dir__(self) -> Iterable[str]:
        return [*super().__dir__(), *map(identifier, self.columns)]

    def __iter__(self) -> Iterator[str]:
        return iter(self.columns)

    def __len__(self) -> int:
        return len(self.columns["t"])

    def keys(self) -> Iterable[str]:
        return self.columns.keys()

    @property
    def units(self) -> dict[str, str]:
        """Units by column name, omitting columns without a unit."""
        found = {column: unit(self.name, column) for column in self.columns}
        return {column: known for column, known in found.items() if known}

    def where(self, **wanted: object) -> EventTable:
        """Select rows by value, as in `loss.where(learner="learner-0")`.

        Raises:
            AttributeError: A column does not exist.
        """
        rows = np.ones(len(self), dtype=bool)
        for name, value in wanted.items():
            rows &= (self.columns[name] if name in self.columns else getattr(self, name)) == value
        return EventTable(self.name, {name: column[rows] for name, column in self.columns.items()})

    def frame(self) -> Any:
        """Return a pandas DataFrame, with the units in `frame.attrs["units"]`.

        Raises:
            ImportError: pandas is not installed.
        """
        try:
            import pandas
        except ImportError as e:
            raise ImportError(
                "frame() needs pandas, which is not installed: `pip install pandas`. Without it "
                "every column is a NumPy array, such as `table.value`."
            ) from e
        frame = pandas.DataFrame(self.columns)
        frame.attrs["units"] = self.units
        return frame

    def __repr__(self) -> str:
        units = self.units
        names = (f"{name} [{units[name]}]" if name in units else name for name in self)
        return f"{self.name}, {len(self):,} events: {', '.join(names)}"


def identifier(name: str) -> str:
    """Convert a journal name to an identifier: `terms/total` becomes `terms_total`."""
    plain = re.sub(r"\W", "_", name)
    return plain if plain.isidentifier() else f"_{plain}"


def unit(event: str, column: str) -> str:
    """Infer a column's unit from its suffix, or the event name's for `value` and its terms."""
    if column == "t":
        return "s since 1970"
    name = event if column == "value" or column.startswith("terms/") else column
    last = re.split(r"[/_]", name)[-1]
    return {"s": "s", "bytes": "bytes"}.get(last, "")


class TableBuilder:
    """Builds an `EventTable` from batches of events with the same name."""

    def __init__(self, name: str, texts: dict[str, str]) -> None:
        self._name = name
        self._texts = texts  # interned strings
        self._rows = 0
        self._pieces: dict[str, list[tuple[int, Array]]] = {}  # (first row, its values)

    def add(self, events: Sequence[Event]) -> None:
        for name, values in _fields(events):
            pieces = self._pieces.setdefault(name, [])
            piece = _array(values, self._texts)
            if piece is not None:
                pieces.append((self._rows, piece))
        self._rows += len(events)

    def table(self, began_t: float) -> EventTable:
        """Return the table sorted by time, adding `run_s`, the seconds since `began_t`."""
        columns = {name: _joined(pieces, self._rows) for name, pieces in self._pieces.items()}
        t = columns.pop("t").astype(np.float64)
        if np.any(np.diff(t) < 0):  # from several files
            order = np.argsort(t, kind="stable")
            t, columns = t[order], {name: column[order] for name, column in columns.items()}
        return EventTable(self._name, {"t": t, "run_s": t - began_t, **columns})


def _fields(events: Sequence[Event]) -> Iterator[tuple[str, Sequence[Any]]]:
    """Yield the name and values of each field, expanding dicts into one column per key."""
    for name in _keys(events):
        if name == "event":
            continue
        values = _values(events, name)
        kinds = set(map(type, values))
        inner = [value if type(value) is dict else {} for value in values] if dict in kinds else []
        keys = _keys(inner)
        if not inner or len(keys) > MOST_NAMES:
            yield name, values
            continue
        yield from ((f"{name}/{key}", _values(inner, key)) for key in keys)
        if kinds - {dict, type(None)}:  # some values are not dicts
            yield name, [None if type(value) is dict else value for value in values]


def _keys(events: Sequence[Mapping[str, Any]]) -> Collection[str]:
    """Return all keys, in the order of their first use. Mostly the first event has them all."""
    if events and len(set[str]().union(*events)) == len(events[0]):
        return events[0].keys()
    return dict.fromkeys(chain.from_iterable(events))


def _values(events: Sequence[Mapping[str, Any]], name: str) -> Sequence[Any]:
    """Return one field of every event, with None where it is missing."""
    try:
        return list(map(itemgetter(name), events))  # three times as fast as get()
    except KeyError:
        return [event.get(name) for event in events]


def _array(values: Sequence[Any], texts: dict[str, str]) -> Array | None:
    """Return an (n,) int, float, bool or object array, or None if all values are missing."""
    all_kinds = set(map(type, values))
    kinds = all_kinds - {type(None)}
    whole = all_kinds == {int}
    if not kinds:
        return None
    if all_kinds == {bool}:
        return np.array(values)
    if kinds <= {int, float} or (
        kinds <= {int, float, str} and all(v in NOT_FINITE for v in values if type(v) is str)
    ):
        try:
            return np.fromiter(values, np.int64 if whole else np.float64)  # None becomes NaN
        except OverflowError:  # keep oversized integers as objects
            pass
    if all_kinds == {list} and values.count(values[0]) == len(values):  # such as the learners
        values = [values[0]] * len(values)
    shared = map(texts.setdefault, values, values) if kinds == {str} else values
    return np.fromiter(shared, dtype=object, count=len(values))


def _joined(pieces: Sequence[tuple[int, Array]], rows: int) -> Array:
    """Join chunks into a column, filling gaps with NaN or, for objects, None."""
    kinds = {piece.dtype.kind for _, piece in pieces}
    whole = sum(len(piece) for _, piece in pieces) == rows
    if whole and len(kinds) == 1:
        return np.concatenate([piece for _, piece in pieces])
    numbers = bool(kinds) and kinds <= {"i", "f"}
    column: Array = np.full(rows, np.nan if numbers else None, dtype=float if numbers else object)
    for first, piece in pieces:
        column[first : first + len(piece)] = piece
    return column


class JournalTables(Mapping[str, EventTable]):
    """The tables by event name. Each is read when it is asked for, and all when they are listed."""

    def __init__(self, folder: Path) -> None:
        self._sizes = {file: file.stat().st_size for file in require_journal_files(folder)}
        self._searches = [EventSearch(file, size) for file, size in self._sizes.items()]
        self._tables: dict[str, EventTable] = {}
        self.is_read = False
        self.broken = self.torn = 0  # once it is

    @property
    def size_bytes(self) -> int:
        return sum(self._sizes.values())

    def __getitem__(self, name: str) -> EventTable:
        if not (self.is_read or name in self._tables):
            batches = chain.from_iterable(search.batches(name) for search in self._searches)
            self._tables |= self._built({name: batch} for batch in batches if batch)
        return self._tables[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self.read_all())

    def __len__(self) -> int:
        return len(self.read_all())

    def read_all(self) -> dict[str, EventTable]:
        """Return every table."""
        if not self.is_read:
            files = [EventBatches(file, size=size) for file, size in self._sizes.items()]
            self._tables = self._built(map(_by_name, chain.from_iterable(files)))
            self.is_read = True
            self.broken = sum(file.broken for file in files)
            self.torn = sum(file.torn for file in files)
        return self._tables

    def has_area(self, area: str) -> bool:
        """Return whether any event has this prefix, as an identifier."""
        if self.is_read or "_" in area:  # which may stand for any character
            return area in self.areas()
        with _explaining_loss():
            return any(any(search.batches(f"{area}/")) for search in self._searches)

    def areas(self) -> dict[str, dict[str, EventTable]]:
        """Return every table by the identifiers of its prefix and of the rest of its name."""
        areas: dict[str, dict[str, EventTable]] = defaultdict(dict)
        for name, table in self.read_all().items():
            area, _, quantity = name.partition("/")
            areas[identifier(area)][identifier(quantity)] = table
        return areas

    def _built(self, batches: Iterable[Mapping[str, list[Event]]]) -> dict[str, EventTable]:
        texts: dict[str, str] = {}
        builders: dict[str, TableBuilder] = {}
        with _explaining_loss(), collection_paused():
            for batch in batches:
                for name, events in batch.items():
                    builders.setdefault(name, TableBuilder(name, texts)).add(events)
            began_t = min(map(_first_time, self._sizes), default=0.0)
            return {name: builders.pop(name).table(began_t) for name in sorted(builders)}


def _first_time(file: Path) -> float:
    with file.open("rb") as lines:
        return next((float(event["t"]) for event, _ in map(decode, lines) if event), math.inf)


@contextmanager
def _explaining_loss() -> Iterator[None]:
    try:
        yield
    except FileNotFoundError as e:
        raise DataError(f"{e.filename} has been moved or deleted. Load the run again.") from e


def _is_special(name: str) -> bool:
    """Copying and notebooks probe for such attributes, which must not read the journal."""
    return name.startswith("_") and name.endswith("_")


class TableGroup:
    """The tables that share an event prefix, such as `learner`, as attributes."""

    def __init__(self, name: str, tables: Mapping[str, EventTable]) -> None:
        self._name = name
        self._tables = tables  # those of the journal, or its own by identifier

    def _own(self) -> Mapping[str, EventTable]:
        tables = self._tables
        return tables.areas()[self._name] if isinstance(tables, JournalTables) else tables

    def __getattr__(self, quantity: str) -> EventTable:
        if _is_special(quantity) or "_tables" not in self.__dict__:
            raise AttributeError(quantity)
        with suppress(KeyError):
            return self._tables[f"{self._name}/{quantity}"]
        tables = self._own()
        if quantity not in tables:
            raise AttributeError(
                f"{self._name} has no table '{quantity}'. Available: {', '.join(tables)}"
            )
        return tables[quantity]

    def __dir__(self) -> Iterable[str]:
        return [*super().__dir__(), *self._own()]

    def __repr__(self) -> str:
        return "\n".join(map(repr, self._own().values()))


class RunData:
    """A snapshot of a run folder, as returned by `load_run`.

    Attributes:
        folder: The run folder.
        state: "running", "ended", "stopped", "failed" or "lost".
        why: The evidence for `state`.
        summary: Contents of summary.json; empty if the run is in progress or was killed.
        config: The resolved config; empty if it cannot be read.
        tables: Events by name. `run.tables["learner/loss"]` is also `run.learner.loss`. Each one
            of a long run is read on first access.
        tally: The statistics that `billow watch` shows, including the forgetting matrix. They are
            read from the journal on first access.
        broken: Number of unreadable journal lines.
        torn: Number of journal files whose last line is truncated or still being written.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._tables = JournalTables(folder)
        if self._tables.size_bytes <= EAGER_BYTES:
            self._tables.read_all()
        found = run_status(folder, time.time())
        self.state, self.why = found.state, found.why
        self.summary = read_summary(folder) or {}
        self.config = _config(folder)

    @property
    def tables(self) -> Mapping[str, EventTable]:
        return self._tables.read_all() if self._tables.is_read else self._tables

    @property
    def broken(self) -> int:
        self._tables.read_all()
        return self._tables.broken

    @property
    def torn(self) -> int:
        self._tables.read_all()
        return self._tables.torn

    @cached_property
    def tally(self) -> RunStats:
        return read_overview(self.folder).overview.tally

    def __getattr__(self, area: str) -> TableGroup:
        if _is_special(area) or "_tables" not in self.__dict__:
            raise AttributeError(area)
        if not self._tables.has_area(area):
            others = (
                f" Available: {', '.join(self._tables.areas())}" if self._tables.is_read else ""
            )
            raise AttributeError(f"The run has no '{area}' events.{others}")
        return TableGroup(area, self._tables)

    def __dir__(self) -> Iterable[str]:
        return [*super().__dir__(), *self._tables.areas()]

    def __fspath__(self) -> str:
        """Let a run stand for its folder."""
        return os.fspath(self.folder)

    def __repr__(self) -> str:
        """Show the run's state and result, and the groups of tables if they have been read."""
        lines = [f"{self.folder}: {self.state} ({self.why})"]
        summary = self.summary
        with suppress(KeyError, TypeError, ValueError):  # it has no such result
            lines.append(f"  {summary['training_steps']} steps on {summary['samples']} samples")
            first, last = float(summary["loss_first"]), float(summary["loss_last"])
            lines.append(f"  validation loss {last:.4g} (untrained: {first:.4g})")
            scores = summary["baselines"]
            lines.append(f"  {describe_scores(scores)}")
            lines += [f"  {sentence}" for sentence in weak_phases(scores)]
            if rollout := RolloutVerdict.from_stored(summary["rollout"]):
                lines += [f"  {sentence}" for sentence in rollout.sentences()]
            if cost := StepCost.from_stored(summary.get("cost")):
                lines += [f"  {sentence}" for sentence in cost.sentences()]
            if summary["remedy"]:
                lines.append(f"  {summary['remedy']}")
        if self._tables.is_read:
            lines.append(f"  tables: {', '.join(self._tables.areas())}")
            if self.broken:
                lines.append(f"  {self.broken} broken line(s) of its journal were skipped")
        return "\n".join(sanitise(line, 1000) for line in lines)


def load_run(folder: str | os.PathLike[str]) -> RunData:
    """Load the journal, summary and config of a running, finished or killed run.

    Args:
        folder: The run folder.

    Returns:
        A snapshot. Load a running run again to see new events.

    Raises:
        DataError: The folder has no journal.
    """
    return RunData(Path(folder))


def _by_name(events: Iterable[Event]) -> dict[str, list[Event]]:
    groups: dict[str, list[Event]] = defaultdict(list)
    for event in events:
        groups[event["event"]].append(event)
    return groups


def _config(folder: Path) -> dict[str, Any]:
    """Read config.yaml, returning {} if it is missing or unreadable."""
    try:
        config = yaml.safe_load((folder / "config.yaml").read_text())
    except (OSError, ValueError, yaml.YAMLError) as e:
        log.warning("%s: cannot be read: %s", folder / "config.yaml", e)
        return {}
    return current_config(config) if isinstance(config, dict) else {}

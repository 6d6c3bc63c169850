"""A run as arrays, for notebooks: `run = workflow.load_run("runs/khi-laptop-20260101-120000")`.

`run.learner.loss` has the events `learner/loss` of its journal, a column for each field: NumPy
arrays as `run.learner.loss.value`, or all of them by `run.learner.loss.frame()`, a pandas frame.
Tab completes every name. The run may be finished, killed, or under way: then load it again to see
what is new.

Events of one name as a table: a NumPy array for each of their fields.
"""

from __future__ import annotations

import gc
import logging
import os
import re
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cached_property
from itertools import chain
from operator import itemgetter
from pathlib import Path
from typing import Any

import numpy as np
import yaml

from workflow.monitor.run_stats import RunStats, sanitise
from workflow.state.journal import Event
from workflow.state.journal_reader import EventBatches, iter_events, require_journal_files
from workflow.state.liveness import read_summary, run_status
from workflow.types import Array

NOT_FINITE = ("NaN", "Infinity", "-Infinity")  # numbers, in a journal
MOST_NAMES = 64  # in a dict that becomes columns

log = logging.getLogger(__name__)


class EventTable:
    """Columns of equal length: `table.value`, or `table["terms/total"]` by their full names.

    As in a pandas frame, `len(table)` is the number of rows, and iterating gives the names of the
    columns. Where an event does not have a field, there is NaN, or None in a column of text.
    """

    def __init__(self, name: str, columns: dict[str, Array]) -> None:
        self.name = name
        self.columns = columns

    def __getitem__(self, column: str) -> Array:
        return self.columns[column]

    def __getattr__(self, name: str) -> Array:
        for column in self.__dict__.get("columns", ()):
            if identifier(column) == name:
                return self.columns[column]
        raise AttributeError(f"{self.name} has no column '{name}', but {', '.join(self)}")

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
        """Of the columns that have one."""
        found = {column: unit(self.name, column) for column in self.columns}
        return {column: known for column, known in found.items() if known}

    def where(self, **wanted: object) -> EventTable:
        """The rows in which columns have these values: `loss.where(learner="learner-0")`."""
        rows = np.ones(len(self), dtype=bool)
        for name, value in wanted.items():
            rows &= (self.columns[name] if name in self.columns else getattr(self, name)) == value
        return EventTable(self.name, {name: column[rows] for name, column in self.columns.items()})

    def frame(self) -> Any:
        """The table as a pandas frame, with the units in `frame.attrs["units"]`."""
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
    """A name of the journal as Python can write it: `terms/total` is `terms_total`."""
    plain = re.sub(r"\W", "_", name)
    return plain if plain.isidentifier() else f"_{plain}"


def unit(event: str, column: str) -> str:
    """The unit of a column; that of `value` and of its terms stands in the event's name."""
    if column == "t":
        return "s since 1970"
    name = event if column == "value" or column.startswith("terms/") else column
    last = re.split(r"[/_]", name)[-1]
    return {"s": "s", "bytes": "bytes"}.get(last, "")


class TableBuilder:
    """Collects events of one name, batch by batch, and makes a table of them."""

    def __init__(self, name: str, texts: dict[str, str]) -> None:
        self._name = name
        self._texts = texts  # each text is kept once, however often it comes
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
        """In order of time, with `run_s`, the time since the run began."""
        columns = {name: _joined(pieces, self._rows) for name, pieces in self._pieces.items()}
        t = columns.pop("t").astype(np.float64)
        if np.any(np.diff(t) < 0):  # from several files
            order = np.argsort(t, kind="stable")
            t, columns = t[order], {name: column[order] for name, column in columns.items()}
        return EventTable(self._name, {"t": t, "run_s": t - began_t, **columns})


def _fields(events: Sequence[Event]) -> Iterator[tuple[str, Sequence[Any]]]:
    """Names and values of all fields; a field of named values is one column for each."""
    for name in dict.fromkeys(chain.from_iterable(events)):
        if name == "event":
            continue
        values = _values(events, name)
        kinds = set(map(type, values))
        inner = [value if type(value) is dict else {} for value in values] if dict in kinds else []
        keys = dict.fromkeys(chain.from_iterable(inner))
        if not inner or len(keys) > MOST_NAMES:
            yield name, values
            continue
        yield from ((f"{name}/{key}", _values(inner, key)) for key in keys)
        if kinds - {dict, type(None)}:  # some have something else there
            yield name, [None if type(value) is dict else value for value in values]


def _values(events: Sequence[Mapping[str, Any]], name: str) -> Sequence[Any]:
    """What each has under a name, None where it has nothing."""
    try:
        return list(map(itemgetter(name), events))  # three times as fast as asking each
    except KeyError:
        return [event.get(name) for event in events]


def _array(values: Sequence[Any], texts: dict[str, str]) -> Array | None:
    """Whole numbers, numbers, truth values, or else objects; None if there is nothing. (n,)"""
    kinds = set(map(type, values)) - {type(None)}
    whole = kinds == {int} and None not in values
    if not kinds:
        return None
    if kinds == {bool} and None not in values:
        return np.array(values)
    if kinds <= {int, float} or (
        kinds <= {int, float, str} and all(v in NOT_FINITE for v in values if type(v) is str)
    ):
        try:
            return np.array(values, dtype=np.int64 if whole else np.float64)  # None becomes NaN
        except OverflowError:  # a whole number that does not fit stays what it is
            pass
    shared = map(texts.setdefault, values, values) if kinds == {str} else values
    return np.fromiter(shared, dtype=object, count=len(values))


def _joined(pieces: Sequence[tuple[int, Array]], rows: int) -> Array:
    """One column of all its pieces; what is in none of them is NaN, or None among objects."""
    kinds = {piece.dtype.kind for _, piece in pieces}
    whole = sum(len(piece) for _, piece in pieces) == rows
    if whole and len(kinds) == 1:
        return np.concatenate([piece for _, piece in pieces])
    numbers = bool(kinds) and kinds <= {"i", "f"}
    column: Array = np.full(rows, np.nan if numbers else None, dtype=float if numbers else object)
    for first, piece in pieces:
        column[first : first + len(piece)] = piece
    return column


class TableGroup:
    """The tables whose names begin with one word, such as `learner`."""

    def __init__(self, name: str, tables: Mapping[str, EventTable]) -> None:
        self._name = name
        self._tables = tables  # by quantity, as Python can write it

    def __getattr__(self, quantity: str) -> EventTable:
        tables: Mapping[str, EventTable] = self.__dict__.get("_tables", {})
        if quantity not in tables:
            raise AttributeError(f"{self._name} has no '{quantity}', but {', '.join(tables)}")
        return tables[quantity]

    def __dir__(self) -> Iterable[str]:
        return [*super().__dir__(), *self._tables]

    def __repr__(self) -> str:
        return "\n".join(map(repr, self._tables.values()))


class RunData:
    """What a run has written until it was loaded.

    state, why   running, ended, stopped, failed or lost, and how that is known
    summary      summary.json, {} where the run has none: it goes on, or was killed
    config       the resolved config
    tables       all events by name: `run.tables["learner/loss"]` is `run.learner.loss`
    tally        the run as `billow watch` counts it, with the forgetting matrix
    broken       lines of the journal that could not be read
    torn         files whose last line was cut off, or is being written
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.broken = self.torn = 0
        with _gc_disabled():
            self.tables = self._read()
        found = run_status(folder, time.time())
        self.state, self.why = found.state, found.why
        self.summary = read_summary(folder) or {}
        self.config = _config(folder)
        self._areas: dict[str, dict[str, EventTable]] = defaultdict(dict)
        for name, table in self.tables.items():
            area, _, quantity = name.partition("/")
            self._areas[identifier(area)][identifier(quantity)] = table

    @cached_property
    def tally(self) -> RunStats:
        tally = RunStats()
        for event in iter_events(self.folder):
            tally.add(event)
        return tally

    def _read(self) -> dict[str, EventTable]:
        texts: dict[str, str] = {}
        columns: dict[str, TableBuilder] = {}
        began_t: list[float] = []  # of each file
        for file in require_journal_files(self.folder):
            batches = EventBatches(file)
            for i, batch in enumerate(batches):
                began_t += [batch[0]["t"]] if batch and not i else []
                for name, events in _by_name(batch).items():
                    columns.setdefault(name, TableBuilder(name, texts)).add(events)
            self.broken += batches.broken
            self.torn += batches.torn
        began = min(began_t, default=0.0)
        return {name: columns[name].table(began) for name in sorted(columns)}

    def __getattr__(self, area: str) -> TableGroup:
        areas = self.__dict__.get("_areas", {})
        if area not in areas:
            raise AttributeError(f"the run has no '{area}', but {', '.join(areas)}")
        return TableGroup(area, areas[area])

    def __dir__(self) -> Iterable[str]:
        return [*super().__dir__(), *self._areas]

    def __repr__(self) -> str:
        """What it is, and the name, length and columns of every table."""
        events = sum(map(len, self.tables.values()))
        lines = [f"{self.folder}: {self.state} ({sanitise(self.why)}), {events:,} events"]
        if self.broken:
            lines.append(f"{self.broken} broken line(s) of its journal were passed over")
        for area, tables in self._areas.items():
            for quantity, table in tables.items():
                columns = ", ".join(sanitise(column, 30) for column in list(table)[2:10])
                more = ", ..." if len(table.columns) > 10 else ""
                name = sanitise(f".{area}.{quantity}", 40)
                lines.append(f"  {name:32}{len(table):>10,}  {columns}{more}")
        return "\n".join(lines)


def load_run(folder: str | os.PathLike[str]) -> RunData:
    """What is in a run folder, whatever became of the run; DataError if it is none."""
    return RunData(Path(folder))


@contextmanager
def _gc_disabled() -> Iterator[None]:
    """Python's collector of cycles goes through all that is parsed, and there are none: a third of
    the time."""
    was = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was:
            gc.enable()


def _by_name(events: Iterable[Event]) -> dict[str, list[Event]]:
    groups: dict[str, list[Event]] = defaultdict(list)
    for event in events:
        groups[event["event"]].append(event)
    return groups


def _config(folder: Path) -> dict[str, Any]:
    """config.yaml; {} if there is none, or none that can be read."""
    try:
        config = yaml.safe_load((folder / "config.yaml").read_text())
    except (OSError, ValueError, yaml.YAMLError) as e:
        log.warning("%s: cannot be read: %s", folder / "config.yaml", e)
        return {}
    return config if isinstance(config, dict) else {}

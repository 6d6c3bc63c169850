"""Answer the page's queries for one run or several.

Runs are numbered in the order given. A query names one with `run=2`, or those to overlay with
`runs=0,2,5`. A run's journal is parsed only once it is shown or selected.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from workflow.monitor.page.charts import JsonObject, spans_decades, to_csv
from workflow.monitor.page.reader import PageReader, Query, asked_range
from workflow.monitor.page.run_folders import runs_in
from workflow.monitor.page.run_table import RunTable, table_csv
from workflow.state.liveness import WithJob, without_job

OVERLAID = ("learning/", "rollout/error", "callbacks/number ")  # charts that are compared
SELECTED = 5  # runs that are overlaid at first
SEARCH_S = 5.0  # between two looks for the new runs of a sweep
TABLE_TIMEOUT_S = 0.5  # after this long, the remaining rows are left to the next request


class RunComparison:
    """Serves the pages of `folder` and `others`, their table and their overlaid curves.

    Runs that appear later in one of the folders `sweeps` are appended.
    """

    def __init__(
        self,
        folder: Path,
        others: Sequence[Path],
        *,
        keeps_up: bool = False,
        sweeps: Sequence[Path] = (),
        with_job: WithJob = without_job,
    ) -> None:
        self._folders = [folder, *others]
        self._sweeps = sweeps
        self._search_at = 0.0
        self._with_job = with_job
        self._readers = {0: PageReader(folder, keeps_up=keeps_up, with_job=with_job)}
        self._table = RunTable(self._folders, with_job)
        self._readers_lock, self._table_lock = threading.Lock(), threading.Lock()

    @property
    def asked_at(self) -> float | None:
        """The monotonic time of the latest request for the first run."""
        return self._readers[0].asked_at

    def start(self) -> None:
        self._readers[0].start()

    def stop(self) -> None:
        with self._readers_lock:
            for reader in self._readers.values():
                reader.stop()

    def finish(self) -> None:
        """Finish reading the first run; see `PageReader.finish`."""
        self._readers[0].finish()

    def news(self, query: Query) -> JsonObject:
        """Return the news of one run, by default the first."""
        return self._named_reader(query).news(query)

    def runs(self, query: Query) -> JsonObject:
        """Return the table, empty for a single run, and a version of each overlaid chart."""
        with self._table_lock:
            self._add_new_runs()
            if len(self._folders) == 1:
                return {"keys": [], "rows": [], **({"sweep": True} if self._sweeps else {})}
            table = self._table.read(within_s=TABLE_TIMEOUT_S)
            selected, preferred = self._selected(query), self._table.preferred()
        reading = any(row["state"] == "reading" for row in table["rows"])
        charts = {"learning/total": 0}
        for run in selected:
            versions, unread = self._reader(run).versions()
            reading |= unread and table["rows"][run]["state"] != "unreadable"
            for name, version in versions.items():
                if name.startswith(OVERLAID):
                    charts[name] = charts.get(name, 0) + version
        return {
            **table,
            "selected": selected,
            "preferred": preferred,
            "automatic": SELECTED,
            "charts": charts,
            "reading": reading,
        }

    def runs_csv(self, query: Query) -> str:
        """Return the rows of the table that the query selects, in its order."""
        with self._table_lock:
            return table_csv(self._table.read(), self._selected(query))

    def _add_new_runs(self) -> None:
        if self._sweeps and time.monotonic() >= self._search_at:
            self._search_at = time.monotonic() + SEARCH_S
            known = {folder.resolve() for folder in self._folders}
            found = {run.resolve(): run for sweep in self._sweeps for run in runs_in(sweep)}
            new = [run for place, run in found.items() if place not in known]
            self._folders += new
            self._table.add(new)

    def chart(self, query: Query) -> JsonObject:
        """Return a chart's curves. Raise KeyError for an unknown name."""
        return self._chart(query, PageReader.chart)

    def table(self, query: Query) -> str:
        """Return all points of what `chart` shows as CSV. Raise KeyError for an unknown name."""
        chart, hidden = self._chart(query, PageReader.whole_chart), query.get("hide", "")
        curves = [curve for curve in chart["curves"] if curve["name"] not in hidden.splitlines()]
        return to_csv(chart | {"curves": curves}, *asked_range(query))

    def _chart(self, query: Query, draw: Callable[[PageReader, Query], JsonObject]) -> JsonObject:
        if not self._overlays(query):
            return draw(self._named_reader(query), query)
        charts = {}
        for run in self._selected(query):
            with suppress(KeyError):  # its loss has no such term
                charts[run] = draw(self._reader(run), query)
        minor = [
            c["name"]
            for one in charts.values()
            for c in one["curves"]
            if c["name"] != _main_curve(one)
        ]
        styles = {name: i for i, name in enumerate(dict.fromkeys(minor))}  # the same in all runs
        curves = [
            {
                **curve,
                "name": f"{self._table.names[run]}: {curve['name']}",
                "run": run,
                "minor": curve["name"] != _main_curve(chart),
                "style": styles.get(curve["name"], 0),
            }
            for run, chart in charts.items()
            for curve in chart["curves"]
        ]
        curves = _in_reading_order(curves)
        about = next(iter(charts.values()), None) or {
            **draw(self._readers[0], query),
            "nothing": "No run is selected.",
        }
        decades = spans_decades(query["name"], curves)
        captions = {run: chart["caption"] for run, chart in charts.items() if chart.get("caption")}
        caption = "; ".join(f"{self._table.names[run]}: {text}" for run, text in captions.items())
        if len(charts) > 1 and captions and query["name"] == "learning/total":
            caption = "the validation set or its units changed during training"
        interruptions = sorted(
            (step, f"{self._table.names[run]}: {words}")
            for run, chart in charts.items()
            for step, words in chart["interruptions"]
        )
        return {
            **about,
            "interruptions": interruptions,
            "changes": sorted(mark for chart in charts.values() for mark in chart["changes"]),
            "curves": curves,
            "decades": decades,
            "caption": caption,
            "constant": bool(curves) and all(c["constant"] for c in charts.values() if c["curves"]),
            "best": None,
        }

    def _overlays(self, query: Query) -> bool:
        return len(self._folders) > 1 and "run" not in query and query["name"].startswith(OVERLAID)

    def _named_reader(self, query: Query) -> PageReader:
        return self._reader(self._index(query.get("run", "0")))

    def _selected(self, query: Query) -> list[int]:
        if "runs" not in query:
            return sorted(self._table.preferred()[:SELECTED])
        words = [] if query["runs"] == "none" else query["runs"].split(",")
        return list(dict.fromkeys(map(self._index, words)))

    def _index(self, word: str) -> int:
        if not (word.isdecimal() and int(word) < len(self._folders)):
            raise ValueError(f"There is no run {word[:40]!r}. Use 0 to {len(self._folders) - 1}.")
        return int(word)

    def _reader(self, run: int) -> PageReader:
        with self._readers_lock:
            if run not in self._readers:
                self._readers[run] = PageReader(self._folders[run], with_job=self._with_job)
                self._readers[run].start()
            return self._readers[run]


def _in_reading_order(curves: list[JsonObject]) -> list[JsonObject]:
    """Put the main curves first, and keep one of the baselines that end alike."""
    kept: dict[object, JsonObject] = {}
    for curve in sorted(curves, key=lambda curve: curve["minor"]):
        is_baseline = curve["name"].endswith(("(baseline)", ": persistence"))
        first = kept.setdefault(
            (curve["style"], *curve["y"][-1:]) if is_baseline else id(curve), curve
        )
        if first is not curve:
            first["name"] = first["name"].rpartition(": ")[2]
    return [*kept.values()]


def _main_curve(chart: JsonObject) -> str:
    """Return the name of the curve that stands out among those of one run."""
    names: list[str] = [curve["name"] for curve in chart["curves"]]
    return "held out" if "held out" in names else names[0]

"""Reads the journal of a run while somebody looks at its page, and answers their questions."""

from __future__ import annotations

import csv
import io
import logging
import math
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from workflow.monitor.csv_files import format_cell
from workflow.page import cache
from workflow.page.charts import WIDEST, Told
from workflow.page.state import PageState
from workflow.state.journal import RESUME
from workflow.state.journal_reader import sample_events, tail

log = logging.getLogger(__name__)

AT_ONCE = 2000  # events taken in before others may look
KEEP_BYTES = 2**25  # of the journal, and a twentieth of it, between two times of keeping
EVERY_S = 0.5  # looks for new events
BYTES_OF_EVENT = 220  # about
LOOKED_AT = ("learning/", "forgetting/", "physics/", "reducer/")  # charts that need no counting
IDLE_S = 30.0  # without a question nothing is read

Query = Mapping[str, str]


class PageReader:
    """Follows the journal of a run while somebody asks, and answers from what it has read.

    One that `keeps_up` also reads what has become long while nobody asks, and keeps it.
    """

    def __init__(self, folder: Path, *, keeps_up: bool = False) -> None:
        self._folder, self._keeps_up = folder, keeps_up
        self._lock = threading.Lock()
        self._asked = threading.Event()
        self._begin()
        self._over = False
        self._kept_size = 0  # bytes of the journal that what is kept is of
        self._thread: threading.Thread | None = None
        self._tried = False  # to take up what was kept of this run
        self._ends = False  # once all is read
        self.asked_at: float | None = None  # monotonic

    def _begin(self) -> None:
        """Know nothing yet. Browsers begin anew, too, when `life` is another."""
        self._picture, self._tail = PageState(self._folder), tail(self._folder)
        self._life = time.time()
        self._first = True  # the journal was not read to its end yet
        self._look: PageState | None = None  # made of a part of it meanwhile

    def start(self) -> None:
        self._thread = threading.Thread(target=self._follow, name="journal", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._over = True
        self._asked.set()

    def news(self, query: Query) -> Told:
        """See `PageState.news`; `reading` while there is more in the journal than is shown."""
        since = int(_number(query, "since", 0))
        self._ask()
        with self._lock:
            if self._look is not None:
                return self._first_look(self._look)
            news = self._picture.news(since, time.time())
            progress = f"reading the journal: {self._picture.events} events so far"
            told = {"reading": self._first, "life": self._life}
            return {**news, **told, "progress": progress if self._first else ""}

    def _first_look(self, look: PageState) -> Told:
        """Curves from here and there in a long journal; nothing that would have to be counted."""
        size = self._tail.size() + self._tail.unread()
        done = min(99, 100 * self._picture.events * BYTES_OF_EVENT // max(1, size))
        news = look.news(0, time.time())
        charts = {name: n for name, n in news["charts"].items() if name.startswith(LOOKED_AT)}
        return {
            **news,
            "events": 0,
            "charts": charts,
            "words": {},
            "reasons": [],
            "notes": [],
            "ledger": {"made": 0, "parts": [], "closed": None},
            "faults": [],
            "reading": True,
            "life": self._life - 1.0,
            "progress": f"a first look at a part of the journal, while all of it is read: {done} %",
        }

    def chart(self, query: Query) -> Told:
        """The curves of one chart; KeyError if there is none of that name."""
        low, high = _number(query, "from", -math.inf), _number(query, "to", math.inf)
        width, mean = int(_number(query, "width", 800)), int(_number(query, "mean", 1))
        if not (1 <= width <= WIDEST and mean >= 1 and low <= high):
            raise ValueError(f"wanted width from 1 to {WIDEST}, mean from 1, and from <= to")
        self._ask()
        with self._lock:
            charts = (self._look or self._picture).charts
            return charts[query["name"]].drawn(low, high, width=width, mean=mean)

    def table(self, query: Query) -> str:
        """Every point of a chart as CSV; KeyError if there is none of that name."""
        low, high = _number(query, "from", -math.inf), _number(query, "to", math.inf)
        self._ask()
        with self._lock:
            return self._picture.charts[query["name"]].table(low, high)

    def _ask(self) -> None:
        self.asked_at = time.monotonic()
        self._asked.set()

    def _follow(self) -> None:
        while not (self._over or self._ends):
            asked = self._asked.wait(IDLE_S if self._keeps_up else None)
            if asked and time.monotonic() - (self.asked_at or 0.0) > IDLE_S:
                self._asked.clear()
                continue
            try:
                if asked or self._tail.unread() > KEEP_BYTES:
                    self._read()
            except OSError as e:  # a folder that is being moved or removed
                log.warning("%s: cannot be read now: %s", self._folder, e)
            time.sleep(EVERY_S)

    def finish(self) -> None:
        """The run is over: keep all of a long journal."""
        self._ends = True
        self._asked.set()
        if self._thread is not None:
            self._thread.join()
        if self._tail.size() + self._tail.unread() > KEEP_BYTES:
            self._read()
            self._keep(self._tail.size())

    def _read(self) -> None:
        if not self._tried:
            self._tried = True
            with self._lock:
                self._picture = cache.load(self._folder, self._tail) or self._picture
                self._kept_size = self._tail.size()
            if self._tail.unread() > 4 * KEEP_BYTES:
                self._glance()
        self._read_new()
        size = self._tail.size()
        if size - self._kept_size > max(KEEP_BYTES, size // 20):
            self._keep(size)

    def _glance(self) -> None:
        """So that there is something to see while all is read."""
        look = PageState(self._folder)
        for event in sample_events(self._folder):
            look.take(event)
        with self._lock:
            self._look = look

    def _keep(self, size: int) -> None:
        """Whoever opens the page of this run next need not read all of its journal."""
        self._kept_size = size
        with self._lock:
            try:
                cache.save(self._folder, self._picture, self._tail)
            except OSError as e:  # somebody else's folder, or a full disk
                log.debug("%s: the page's memory is not kept: %s", self._folder, e)

    def _read_new(self) -> None:
        events = self._tail.each()
        while some := list(islice(events, AT_ONCE)):
            with self._lock:
                if not self._first and any(event["event"] == RESUME for event in some):
                    self._begin()  # a part of what was read is undone
                    return
                for event in some:
                    self._picture.take(event)
            time.sleep(0.0005)  # or those who wait for the lock would hardly get it
            if self._over:
                return
        with self._lock:
            self._first, self._look = False, None


class RunComparison:
    """A run, and beside its losses those of other runs."""

    def __init__(self, folder: Path, others: Sequence[Path], *, keeps_up: bool = False) -> None:
        self._run = PageReader(folder, keeps_up=keeps_up)
        self._others = {str(path): PageReader(path) for path in others}

    @property
    def asked_at(self) -> float | None:
        """When somebody looked last, by the monotonic clock."""
        return self._run.asked_at

    def start(self) -> None:
        for reader in (self._run, *self._others.values()):
            reader.start()

    def stop(self) -> None:
        for reader in (self._run, *self._others.values()):
            reader.stop()

    def finish(self) -> None:
        """The run is over: see `PageReader.finish`."""
        self._run.finish()

    def news(self, query: Query) -> Told:
        """That of the run; a chart of losses changes with any of them."""
        news = self._run.news(query)
        for other in self._others.values():
            theirs = other.news(query)
            news["reading"] |= theirs["reading"]
            for name in filter(_is_loss, news["charts"]):
                news["charts"][name] += theirs["charts"].get(name, 0)
        return news

    def table(self, query: Query) -> str:
        """Every point of a chart as CSV, of losses those of all runs; KeyError for another name."""
        text = io.StringIO(newline="")
        text.write(self._run.table(query))
        for run, other in self._others.items() if _is_loss(query["name"]) else ():
            with suppress(KeyError):  # its loss has no such term
                _, *rows = csv.reader(other.table(query).splitlines())
                csv.writer(text).writerows(
                    [format_cell(f"{run}: {row[0]}"), *row[1:]] for row in rows
                )
        return text.getvalue()

    def chart(self, query: Query) -> Told:
        """The curves of one chart; KeyError if there is none of that name."""
        chart = self._run.chart(query)
        for run, other in self._others.items() if _is_loss(query["name"]) else ():
            try:
                curves = other.chart(query)["curves"]
            except KeyError:  # its loss has no such term
                continue
            chart["curves"] += [{**curve, "name": f"{run}: {curve['name']}"} for curve in curves]
        return chart


def _is_loss(chart: str) -> bool:
    return chart.startswith("learning/")


def _number(query: Query, name: str, default: float) -> float:
    """A number of a query; ValueError for what is none, or no finite one."""
    if name not in query:
        return default
    value = float(query[name])
    if not math.isfinite(value):
        raise ValueError(f"{name}: wanted a finite number, got {query[name][:40]!r}")
    return value

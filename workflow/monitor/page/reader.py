"""Follow a run's journal in a background thread and answer the page's queries."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from workflow.errors import ConfigError
from workflow.monitor.curve import BoundedCurve
from workflow.monitor.overview_reader import CHARTS_EVERY_BYTES, OverviewReader, read_overview
from workflow.monitor.page import axes, callbacks, charts, film, flow, plasma, standing
from workflow.monitor.page.charts import WIDEST, JsonObject
from workflow.monitor.page.config_keys import read_keys
from workflow.monitor.page.state import PageState
from workflow.monitor.snapshots import SectionFormat
from workflow.monitor.step_loss import TrainingScale
from workflow.monitor.terminal import LiveView
from workflow.state import liveness
from workflow.state.journal_reader import sample_events

log = logging.getLogger(__name__)

BATCH = 2000  # events processed per lock acquisition
EVERY_S = 0.5  # polling interval
IDLE_S = 30.0  # pause reading after this long without a request
PREVIEW_BYTES = 2**27  # a preview is shown while a longer backlog is read
PREVIEWED = ("learning/", "fields/", "forgetting/", "physics/", "reducer/")  # work on a sample
CHARTS_FORMAT = SectionFormat(
    PageState,
    (
        BoundedCurve,
        LiveView,
        axes.StepProgress,
        callbacks.FigureChart,
        charts.Chart,
        charts.ChartInfo,
        charts.EventChart,
        charts.HistogramChart,
        charts.ImageChart,
        charts.ProfileChart,
        charts.ScatterChart,
        charts.Slope,
        TrainingScale,
        charts.StepMeans,
        charts.TimelineChart,
        film.FilmChart,
        flow.Flow,
        standing.Standing,
        liveness.HeartbeatRecord,
        liveness.LivenessMonitor,
        plasma.ReplayAges,
    ),
)

Query = Mapping[str, str]


def read_page(folder: Path) -> PageState:
    """Return the page's state at the end of a run's journal."""
    return _page_of(read_overview(folder, charts=CHARTS_FORMAT))


class PageReader:
    """Follows the journal while requests arrive, and answers from the events read so far.

    Args:
        folder: The run folder.
        keeps_up: Also read a long journal without requests, to keep its snapshots current.
        with_job: Completes the run's status.

    Attributes:
        asked_at: The monotonic time of the latest request.
    """

    def __init__(
        self,
        folder: Path,
        *,
        keeps_up: bool = False,
        with_job: liveness.WithJob = liveness.without_job,
    ) -> None:
        self.asked_at: float | None = None
        self._folder = folder
        self._keeps_up = keeps_up
        self._with_job = with_job
        self._known_batch_size = 0
        self._reader = OverviewReader(folder, charts=CHARTS_FORMAT)
        self._lock = threading.Lock()  # of the reader and its state
        self._preview: PageState | None = None  # shown while catching up
        self._preview_lock = threading.Lock()
        self._catching_up = True  # until the end of the journal is reached
        self._generation = time.time()  # browsers reload when it changes
        self._earlier_events = 0  # of the states that were replaced
        self._thread: threading.Thread | None = None
        self._asked = threading.Event()
        self._finishing = False  # end the thread after the current read
        self._stopped = False  # end it after the current batch

    def start(self) -> None:
        """Start following the journal."""
        self._thread = threading.Thread(target=self._follow, name="journal", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Stop following the journal, without waiting."""
        self._stopped = True
        self._asked.set()

    def finish(self) -> None:
        """Stop following and, if the journal is long, save a snapshot of all of it."""
        self._finishing = True
        self._asked.set()
        if self._thread is not None:
            self._thread.join()
        if self._journal_is_long():
            self._read()
            with self._lock:
                self._reader.save_charts()

    def read_all(self) -> None:
        """Read to the end of the journal, in place of `start`."""
        self._reader.read()
        self._catching_up = False

    # ------------------------------------------------------------ queries

    def news(self, query: Query) -> JsonObject:
        """Return `PageState.news`, with `reading` set until the journal has been read once."""
        since = int(_number(query, "since", 0))
        with self._shown() as page:
            if page is not self._reader.charts:
                return self._preview_news(page)
            progress = f"reading the journal: {page.events} events so far"
            return {
                **page.news(since, time.time(), self._with_job),
                "reading": self._catching_up,
                "life": self._generation,
                "progress": progress if self._catching_up else "",
            }

    def versions(self) -> tuple[dict[str, int], bool]:
        """Return a number per chart that changes with it, and whether the first read continues."""
        with self._shown() as page:
            versions = {
                name: chart.changed and self._earlier_events + chart.changed
                for name, chart in page.charts.items()
            }
            return versions, self._catching_up

    def chart(self, query: Query) -> JsonObject:
        """Return a chart's curves. Raise KeyError for an unknown name."""
        width = int(_number(query, "width", 800))
        if not 1 <= width <= WIDEST:
            raise ValueError(f"Invalid query: use 1 <= width <= {WIDEST}.")
        with self._shown() as page:
            return self._drawn(page, query, width=width)

    def whole_chart(self, query: Query) -> JsonObject:
        """Like `chart`, but with all stored points, and never those of a preview."""
        self._note_request()
        with self._lock:
            return self._drawn(_page_of(self._reader), query, width=charts.ALL)

    def _drawn(self, page: PageState, query: Query, *, width: int) -> JsonObject:
        ends, mean = asked_range(query), int(_number(query, "mean", 1))
        if mean < 1 or ends[0] > ends[1]:
            raise ValueError("Invalid query: use mean >= 1 and from <= to.")
        chart = page.charts[query["name"]]
        if not _has_other_axis(chart, query):
            return chart.drawn(*ends, width=width, mean=mean)
        axis = page.progress.axis(query["x"], self._batch_size())
        return axis.converted(chart.drawn(*map(axis.step_at, ends), width=width, mean=mean))

    def _batch_size(self) -> int:
        """Return that of the run, which a resume cannot change, or 0 while it is unknown."""
        if not self._known_batch_size:
            with suppress(ConfigError, KeyError, ValueError):
                keys = read_keys(self._folder / "config.yaml")
                self._known_batch_size = int(keys["replay.batch_size"])
        return self._known_batch_size

    def _note_request(self) -> None:
        self.asked_at = time.monotonic()
        self._asked.set()

    @contextmanager
    def _shown(self) -> Iterator[PageState]:
        """Note a request and lock the state that answers it. A preview never waits for reading."""
        self._note_request()
        preview = self._preview
        if preview is not None:
            with self._preview_lock:
                yield preview
        else:
            with self._lock:
                yield _page_of(self._reader)

    def _preview_news(self, preview: PageState) -> JsonObject:
        """Return the news of sampled events, omitting totals that need the full journal."""
        percent = min(99, 100 * self._reader.read_bytes() // max(1, self._journal_bytes()))
        news = preview.news(0, time.time(), self._with_job)
        versions = {name: n for name, n in news["charts"].items() if name.startswith(PREVIEWED)}
        return {
            **news,
            "events": 0,
            "charts": versions,
            "words": {},
            "flow": [],
            "headline": {"steps": 0, "rate": "", "verdict": "", "tone": ""},
            "reasons": [],
            "notes": [],
            "ledger": {"made": 0, "parts": [], "closed": None},
            "faults": [],
            "problems": [],
            "ensemble": None,
            "reading": True,
            "life": self._generation - 1.0,
            "progress": f"showing a preview while reading the journal: {percent} %",
        }

    # ------------------------------------------------------------ reading

    def _journal_bytes(self) -> int:
        return self._reader.read_bytes() + self._reader.unread_bytes()

    def _journal_is_long(self) -> bool:
        return self._journal_bytes() > CHARTS_EVERY_BYTES

    def _follow(self) -> None:
        while not (self._stopped or self._finishing):
            self._asked.clear()
            watched = self.asked_at is not None and time.monotonic() - self.asked_at <= IDLE_S
            try:
                if watched or (self._keeps_up and self._journal_is_long()):
                    self._read()
            except OSError as e:  # a folder that is being moved or removed
                log.warning("%s: cannot be read now: %s", self._folder, e)
            if watched:
                time.sleep(EVERY_S)
            elif not (self._stopped or self._finishing):  # their signal may have been cleared
                self._asked.wait(IDLE_S if self._keeps_up else None)

    def _read(self) -> None:
        """Read to the end of the journal, in batches between which requests are answered."""
        with self._lock:
            self._reader.load()
        self._preview_long_backlog()
        batches = self._reader.batches(BATCH)
        while not self._stopped:
            with self._lock:
                page = _page_of(self._reader)
                count = next(batches, 0)
                is_new = self._reader.charts is not page  # after a rollback, or of another run
                if is_new:
                    self._generation = time.time()
                    self._earlier_events += page.events
                    self._known_batch_size = 0
                    self._catching_up = True
                if not count:
                    self._catching_up = False
                    self._preview = None
                    return
            if is_new:
                self._preview_long_backlog()
            time.sleep(0.0005)  # let request threads acquire the lock

    def _preview_long_backlog(self) -> None:
        """Build a preview from sampled events, if catching up will take long."""
        if self._catching_up and self._reader.unread_bytes() > PREVIEW_BYTES:
            preview = PageState(self._folder)
            for event in sample_events(self._folder):
                preview.take(event)
            self._preview = preview


def asked_range(query: Query) -> tuple[float, float]:
    """Return the ends of the x axis that a query asks for."""
    return _number(query, "from", -math.inf), _number(query, "to", math.inf)


def _has_other_axis(chart: charts.Chart, query: Query) -> bool:
    return chart.about.x == axes.STEP != query.get("x", axes.STEP)


def _page_of(reader: OverviewReader) -> PageState:
    assert isinstance(reader.charts, PageState)
    return reader.charts


def _number(query: Query, name: str, default: float) -> float:
    """Parse a query parameter. Raise ValueError unless it is a finite number."""
    if name not in query:
        return default
    value = float(query[name])
    if not math.isfinite(value):
        raise ValueError(f"{name} must be a finite number, not {query[name][:40]!r}.")
    return value

"""The progress display of `billow run`."""

from __future__ import annotations

import math
import sys
import time
from argparse import Namespace
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import TracebackType

from rich.console import Console
from rich.live import Live

from workflow.commands.cli.display.final_block import print_summary
from workflow.commands.cli.display.log_lines import handlers_redirected
from workflow.commands.cli.display.stop_notice import announcing_stop
from workflow.commands.cli.watch import start_page
from workflow.driver.checkpoints.resume import LoadedCheckpoint
from workflow.driver.checks.study import describe_study
from workflow.driver.planning.plan import Plan
from workflow.errors import sanitise_text
from workflow.monitor.overview_reader import OverviewReader
from workflow.monitor.run_stats import LOADING
from workflow.state.journal import Event
from workflow.state.journal_reader import journal_sizes
from workflow.state.ledger import format_bytes
from workflow.state.liveness import read_summary
from workflow.system.commands import spelled

REFRESH_S = 0.5
LINE_S = 5.0  # interval between progress lines without a terminal
SHARE = 0.2  # maximum fraction of time spent reading the journal
BACKLOG_BYTES = 2**26  # of the journal; the display skips a longer backlog
DEBUGGER_EVENTS = ("builtins.breakpoint", "pdb.Pdb")


def in_notebook() -> bool:
    """Return whether this process is a Jupyter kernel."""
    ipython = sys.modules.get("IPython")
    return ipython is not None and hasattr(ipython.get_ipython(), "kernel")


@contextmanager
def showing(
    folder: Path,
    plan: Plan,
    *,
    inline: bool,
    page: bool | None,
    saved: LoadedCheckpoint | None,
    plain: bool = False,
    quiet: bool = False,
) -> Iterator[Callable[[], None]]:
    """Show a run's plan and progress, or if `quiet` only its page; see `launch.Observer`."""
    if saved is not None and not quiet:
        print(f"resuming from {saved.path.name} of {saved.home}", flush=True)
    view = None if quiet else RunDisplay(folder, plain=plain, inline=inline)
    start_page(folder, Namespace(page=page, plain=plain))
    if view is None:
        yield lambda: None
        return
    print(sanitise_text(spelled("\n".join(describe_study(plan, plan.length)))), flush=True)
    try:
        with view, announcing_stop():
            yield view.turn
    except KeyboardInterrupt:
        if aborted := read_summary(folder):
            print_summary(aborted, folder)
        raise


class RunDisplay:
    """Displays a live run from its journal. In an `inline` run, it makes way for a debugger."""

    def __init__(self, folder: Path, *, plain: bool, inline: bool = False) -> None:
        self._inline = inline
        self._console = Console(
            soft_wrap=True, markup=False, emoji=False, highlight=False, force_jupyter=False
        )
        self._exits = ExitStack()
        self._reader = OverviewReader(folder, known=journal_sizes(folder))
        self._view = self._reader.view
        self._new: Iterator[tuple[Event, str | None, bool]] | None = None  # the backlog
        self._live: Live | None = None
        self._in_notebook = in_notebook()  # where one line overwrites itself
        self._width = 0  # of that line
        self._plain = plain or self._in_notebook or not self._console.is_interactive
        self._every_s = LINE_S if self._plain and not self._in_notebook else REFRESH_S
        self._last = 0.0
        self._console.print(f"run folder: {folder}")

    def __enter__(self) -> RunDisplay:
        if self._in_notebook:
            self._exits.callback(print)
        elif self._plain:
            print(f"waiting for {LOADING}", flush=True)
        else:
            stdout, stderr = sys.stdout, sys.stderr
            self._live = Live(
                self._view.render(brief=True),
                console=self._console,
                auto_refresh=False,
                transient=True,
                redirect_stderr=stderr.isatty(),
            )
            self._exits.enter_context(self._live)
            self._exits.callback(self._live.update, "")  # or a tall table stays in the scrollback
            self._exits.enter_context(handlers_redirected(stdout, sys.stdout))
            self._exits.enter_context(handlers_redirected(stderr, sys.stderr))
            if self._inline:
                sys.addaudithook(self._notice_debugger)
        return self

    def _notice_debugger(self, event: str, arguments: object) -> None:
        """Print plain lines from now on, because the table would erase a debugger's prompt."""
        if event in DEBUGGER_EVENTS and self._live is not None:
            self._live = None
            self._every_s = LINE_S
            self._exits.close()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        with self._exits:
            for _ in range(1 if self._new is None else 2):  # the backlog, then any newer events
                self._show(time.monotonic(), within_s=math.inf)

    def turn(self) -> None:
        """Refresh the display if it is due. The driver calls this on every poll."""
        now = time.monotonic()
        if now - self._last >= self._every_s:
            self._show(now, within_s=SHARE * self._every_s)

    def _show(self, now: float, *, within_s: float) -> None:
        self._last = now
        if self._reader.limit_backlog(BACKLOG_BYTES):
            self._new = None
            if skipped := self._reader.skipped_bytes:
                self._console.print(
                    f"The counts shown omit {format_bytes(skipped)} of the journal. The summary "
                    "and `billow watch` cover the whole run."
                )
        until = time.monotonic() + within_s
        self._new = self._new or self._reader.each()
        for _, note, new in self._new:
            if new and note is not None and self._live is None and not self._in_notebook:
                print(f"  {note}")
            if time.monotonic() > until:
                break
        else:
            self._new = None
        if self._live is not None:
            self._live.update(self._view.render(brief=True), refresh=True)
        elif self._in_notebook:
            line = self._view.one_line().ljust(self._width)
            self._width = len(line)
            print(f"\r{line}", end="", flush=True)
        else:
            print(self._view.one_line(), flush=True)

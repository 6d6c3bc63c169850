"""`billow watch`: the terminal view of a run, from its journal and summary alone.

Works on a running, finished or killed run. Strings from the journal are shown as text: they may
come from a stream, and are neither markup nor terminal control.
"""

from __future__ import annotations

import logging
import time
from pathlib import Path

from rich.console import Console
from rich.live import Live

from workflow.monitor.overview_reader import OverviewReader
from workflow.monitor.terminal import LiveView
from workflow.state.liveness import RunStatus

__all__ = ["LiveView", "watch"]

log = logging.getLogger(__name__)

REFRESH_S = 0.5
LINE_S = 5.0  # interval between progress lines without a terminal


def watch(
    folder: Path,
    *,
    follow: bool,
    console: Console | None = None,
    refresh_s: float = REFRESH_S,
    line_s: float = LINE_S,
) -> RunStatus:
    """Show a run and return its status. With `follow`, continue until it ends or Ctrl-C."""
    console = console or Console()
    follower = OverviewReader(folder)
    view = follower.view
    try:
        if not console.is_terminal:
            _lines(view, follower, console, follow=follow, refresh_s=refresh_s, line_s=line_s)
        elif follow:
            _live(view, follower, console, refresh_s)
        else:
            follower.read()
            console.print(view.render())
    except KeyboardInterrupt:
        log.debug("stopped watching %s", folder)
    return view.state(time.time())


def _live(view: LiveView, follower: OverviewReader, console: Console, refresh_s: float) -> None:
    follower.read()
    with Live(view.render(), console=console, auto_refresh=False) as live:
        while not view.state(time.time()).over:
            time.sleep(refresh_s)
            follower.read()
            live.update(view.render(), refresh=True)


def _lines(
    view: LiveView,
    follower: OverviewReader,
    console: Console,
    *,
    follow: bool,
    refresh_s: float,
    line_s: float,
) -> None:
    """Print progress and events as plain lines, then the final state."""
    follower.read()
    if follow and not view.state(time.time()).over:  # otherwise printed with the final state
        for note in view.tally.notes:
            _print_line(console, note)
    shown, printed_at = "", time.monotonic()
    while follow and not view.state(time.time()).over:
        line = view.one_line()
        if line != shown and (not shown or time.monotonic() - printed_at >= line_s):
            _print_line(console, line)
            shown, printed_at = line, time.monotonic()
        time.sleep(refresh_s)
        for note in follower.read():
            _print_line(console, note)
    follower.read()
    for line in view.lines():
        _print_line(console, line)


def _print_line(console: Console, line: str) -> None:
    console.print(line, markup=False, highlight=False, soft_wrap=True)

"""A progress line that updates in place on a terminal and is printed periodically elsewhere."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable

import rich.progress
from rich.console import Console
from rich.markup import escape

from workflow.system.commands import spelled

REFRESH_S = 0.2
LINE_S = 5.0  # interval between progress lines without a terminal


class Progress:
    """A context manager that shows a progress line while its body runs."""

    def __init__(self, *, plain: bool) -> None:
        self._console = Console(force_jupyter=False)
        self._live = self._console.is_terminal and not plain
        self._bar = rich.progress.Progress(
            rich.progress.SpinnerColumn(),
            rich.progress.TextColumn("{task.description}", markup=False),
            rich.progress.TimeElapsedColumn(),
            console=self._console,
            transient=True,
        )
        self._task = self._bar.add_task("", total=None)
        self._shown_at = time.monotonic()

    def print(self, text: str) -> None:
        """Print a permanent line."""
        self._console.print(escape(spelled(text)), soft_wrap=True, highlight=False)
        sys.stdout.flush()

    def turn(self, describe: Callable[[], str]) -> None:
        """Show the text returned by `describe` if a refresh is due."""
        now = time.monotonic()
        if now - self._shown_at < (REFRESH_S if self._live else LINE_S):
            return
        self._shown_at = now
        if self._live:
            self._bar.update(self._task, description=describe())
        else:
            self.print(describe())

    def __enter__(self) -> Progress:
        if self._live:
            self._bar.start()
        return self

    def __exit__(self, *error: object) -> None:
        if self._live:
            self._bar.stop()

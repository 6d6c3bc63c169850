"""How far a command is, in one line: in place on a terminal, now and then elsewhere."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable

import rich.progress
from rich.console import Console
from rich.markup import escape

REFRESH_S = 0.2
LINE_S = 5.0  # between two lines where there is no terminal


class Progress:
    """A context manager: its line is there while the body runs."""

    def __init__(self, *, plain: bool) -> None:
        self._console = Console()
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

    def say(self, text: str) -> None:
        """A line that stays."""
        self._console.print(escape(text), soft_wrap=True, highlight=False)
        sys.stdout.flush()

    def turn(self, words: Callable[[], str]) -> None:
        """Show where things stand, if the last time is long enough ago."""
        now = time.monotonic()
        if now - self._shown_at < (REFRESH_S if self._live else LINE_S):
            return
        self._shown_at = now
        if self._live:
            self._bar.update(self._task, description=words())
        else:
            self.say(words())

    def __enter__(self) -> Progress:
        if self._live:
            self._bar.start()
        return self

    def __exit__(self, *error: object) -> None:
        if self._live:
            self._bar.stop()

"""Ride out a run folder that is away for a while, and notice one that stays unwritable."""

from __future__ import annotations

import errno
import logging
import os
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from workflow.errors import CheckpointError
from workflow.state import checkpoint, journal

log = logging.getLogger(__name__)

PATIENCE_S = 120.0  # for which checkpoints may fail, before the run gives up
RETRY_S = 10.0  # between a failed checkpoint and the next
POLL_S = 1.0
FULL = (errno.ENOSPC, errno.EDQUOT)


class Storage:
    """Knows since when the weights of a run could not be written.

    Attributes:
        waits: Whether `await_folder` may take any time.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._checkpoints = folder / checkpoint.FOLDER
        self._failures: list[tuple[float, str]] = []  # time and reason, since the last success
        self._step_elsewhere = 0
        self.waits = True

    def note_success(self) -> None:
        self._failures = []

    def note_failure(self, error: CheckpointError) -> None:
        self._failures = [*self._failures, (time.monotonic(), str(error))]

    def retry_due(self) -> bool:
        """Return whether the last checkpoint has failed, and it is time for another."""
        failures = self._failures  # the writer thread may replace them
        return bool(failures) and time.monotonic() > failures[-1][0] + RETRY_S

    def raise_if_failing(self) -> None:
        """Raise CheckpointError if checkpoints have kept failing for `PATIENCE_S`."""
        failures = self._failures
        if failures and failures[-1][0] - failures[0][0] > PATIENCE_S:
            raise CheckpointError(
                f"The run stops, because it has not been able to write a checkpoint for "
                f"{PATIENCE_S:g} s. {failures[-1][1]}"
            )

    def require_folder(self) -> None:
        """Raise CheckpointError if the run folder is away. A write would create another."""
        if why := self._why_away():
            raise CheckpointError(f"{self._folder} cannot be reached: {why}.")

    def await_folder(self) -> None:
        """Wait while the run folder is away, until `PATIENCE_S` after the first failure."""
        if not (self.waits and (why := self._why_away())):
            return
        self.note_failure(CheckpointError(why))
        until = self._failures[0][0] + PATIENCE_S
        if time.monotonic() < until:
            log.warning("Waiting for %s, which cannot be reached: %s.", self._folder, why)
        while time.monotonic() < until and self._why_away():
            time.sleep(POLL_S)

    def save_elsewhere(self, step: int, write: Callable[[Path], Path]) -> None:
        """Write weights that the run folder does not take to another place, if possible.

        The home folder comes first, because the end of a job may erase the temporary one.
        """
        if step <= self._step_elsewhere:
            return
        for parent in (Path.home(), None):
            with suppress(OSError):
                place = Path(tempfile.mkdtemp(prefix="billow-weights-", dir=parent))
                try:
                    path = write(place)
                except CheckpointError:
                    place.rmdir()
                    continue
                self._step_elsewhere = step
                log.error("The weights are in %s. Move it to %s.", path, self._checkpoints)
                return

    def _why_away(self) -> str:
        place = (
            self._checkpoints
            if os.path.lexists(self._checkpoints)
            else self._folder / journal.FOLDER
        )
        try:
            tempfile.TemporaryFile(dir=place, prefix=".").close()
        except OSError as e:
            return "" if e.errno in FULL else str(e.strerror)  # a full disk does not come back
        return ""

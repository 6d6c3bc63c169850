"""Call a logger, and remember what it refused."""

from __future__ import annotations

import logging
import os
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from workflow.data import plugins
from workflow.monitor.loggers.progress import Entry, LoggerProgress
from workflow.monitor.loggers.tracker import Tracker
from workflow.state import images
from workflow.system.credentials import hide_credentials, hide_in_text
from workflow.system.tracebacks import describe_error
from workflow.system.warning_spool import UNLISTED

log = logging.getLogger(__name__)

TRACEBACKS = 10  # that are written to the log


class Delivery:
    """Wraps a logger. Its errors are entered in `progress`, and a method returns whether it worked.

    Attributes:
        started: Whether the logger has started.
        every: The interval of the training steps that it wants.
    """

    def __init__(self, spec: Mapping[str, Any], folder: Path, progress: LoggerProgress) -> None:
        self._spec, self._folder, self._progress = spec, folder, progress
        self._logger: Any = None
        self.started = False
        self.every = 1

    def start(self, config: Mapping[str, Any]) -> bool:
        """Construct and start the logger, unless that is done."""
        if self.started:
            return True
        if self._logger is None and not self._attempt("construction", self._construct):
            return False
        # Any argument of a logger may be a credential, such as the URL of a webhook.
        public = {**config, "loggers": [{"use": spec["use"]} for spec in config["loggers"]]}
        progress = self._progress
        self.started = self._call("start", hide_credentials(public), progress.run_id)
        if self.started and isinstance(self._logger, Tracker):
            progress.location = hide_in_text(self._logger.location)
            if self._logger.is_empty:
                progress.offset, progress.step, progress.unsent = 0, -1, []
        return self.started

    def send(self, entry: Entry) -> bool:
        """Log metrics or an image."""
        if isinstance(self._logger, Tracker):
            self._logger.event_time = entry.t
        if entry.image is None:
            return self._call("log", entry.step, dict(entry.metrics))
        name, file = entry.image
        path = images.find_image(self._folder, file)
        return path is None or self._call("log_image", entry.step, name, path)

    def flush(self) -> bool:
        """Have the logger store what it has buffered."""
        return self._call("flush")

    def finish(self, summary: Mapping[str, Any]) -> bool:
        """Pass on the run's summary."""
        return self._call("finish", hide_credentials(summary))

    def _construct(self) -> None:
        call = plugins.Call.of(self._spec, "loggers")  # its module may be in the current folder
        with suppress(OSError):  # the project may have moved
            os.chdir(self._progress.directory)
        self._progress.directory = os.getcwd()
        is_typed = isinstance(call.target, type) and issubclass(call.target, Tracker)
        self._logger = plugins.build(self._spec, "loggers") if is_typed else call()
        if isinstance(self._logger, Tracker):
            self._logger.run_folder, self.every = self._folder, self._logger.every

    def _call(self, method: str, *arguments: Any) -> bool:
        function = getattr(self._logger, method, None)
        return function is None or self._attempt(method, function, *arguments)

    def _attempt(self, what: str, function: Callable[..., object], *arguments: Any) -> bool:
        try:
            function(*arguments)
        except Exception as e:  # a tracker's server may come back
            progress = self._progress
            progress.errors += 1
            progress.error = progress.error or hide_in_text(f"{what} raised {describe_error(e)}")
            if progress.errors <= TRACEBACKS:
                log.error(
                    "%s raised\n%s", what, hide_in_text(traceback.format_exc()), extra=UNLISTED
                )
            return False
        return True

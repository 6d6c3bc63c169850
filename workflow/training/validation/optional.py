"""Requests for pictures and verdicts, whose failure must not end the training."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from workflow.data.recipes import Deferred
from workflow.errors import NodeLost
from workflow.system.device_errors import is_device_error
from workflow.system.tracebacks import describe_error

log = logging.getLogger(__name__)


class Failure(NamedTuple):
    """Stands for the result of an `OptionalRequest`."""

    text: str


@dataclass(frozen=True)
class OptionalRequest(Deferred):
    """Returns a `Failure` instead of raising, unless the learner itself has failed."""

    request: Deferred
    what: str

    def apply(self, method: Callable[[Any], Any]) -> Any:
        try:
            return self.request.apply(method)
        except Exception as e:  # the user's code can raise anything
            if isinstance(e, NodeLost) or is_device_error(f"{type(e).__name__}: {e}"):
                raise
            return Failure(f"{self.what} could not be computed: {describe_error(e)}")


class FailureLog:
    """Warns once of each `Failure`."""

    def __init__(self) -> None:
        self._warned: set[str] = set()

    def has_failed(self, result: object) -> bool:
        """Return whether a result is a `Failure`."""
        if not isinstance(result, Failure):
            return False
        if result.text not in self._warned:
            self._warned.add(result.text)
            log.warning("%s", result.text)
        return True

    def guard(self, take: Callable[[Any], None]) -> Callable[[Any], None]:
        """Return a function that passes on all other results."""

        def take_unless_failed(result: Any) -> None:
            if not self.has_failed(result):
                take(result)

        return take_unless_failed

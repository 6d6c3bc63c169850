"""The object that a helper process serves, and the messages that it exchanges with its owner."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import Any

from workflow.errors import BillowError, StreamError
from workflow.system.process.channel import SharedMemoryChannel

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Call:
    """A request to run a method of the service."""

    method: str
    arguments: tuple[Any, ...] = ()


@dataclass(frozen=True)
class Reply:
    """What a method returned, or the error that it raised."""

    value: Any = None
    error: BillowError | None = None


class Service:
    """Base class of the objects that a `HelperProcess` serves.

    The owner imports the subclass too, to name its methods. Import a library that only the helper
    may load in `__init__`, which takes no arguments and counts against no timeout.
    """

    def serve(self, channel: SharedMemoryChannel) -> None:
        """Wait for one call and answer it."""
        # No variable keeps the call, so the reply already releases the memory of its arguments.
        channel.send(self.execute(channel.receive()))

    def execute(self, call: Call) -> Reply:
        """Run a call. The service stays usable after an error."""
        try:
            return Reply(getattr(self, call.method)(*call.arguments))
        except Exception as e:
            return Reply(error=self.explain(e))

    def explain(self, error: Exception) -> BillowError:
        """Return what the owner raises for an exception of a method."""
        if isinstance(error, BillowError):
            return type(error)(*error.args)  # the traceback would keep the arguments in use
        log.error("a helper process failed", exc_info=error)
        return StreamError(f"the helper process failed: {error!r}")

    def disconnect(self) -> None:
        """Clean up after the owner has left. The process may be killed before or during this."""

"""A stream taken whole: each iteration copied as it stands, and released at once."""

from __future__ import annotations

import logging
import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from workflow.errors import ConfigError, DataError, StreamBroken
from workflow.streams.openpmd.schema import Layout
from workflow.streams.openpmd.step import StreamWarnings
from workflow.streams.status import OVER
from workflow.types import StreamState

log = logging.getLogger(__name__)

POLL_S = 0.001  # between two looks for the next iteration
UNREADABLE = 4  # iterations in a row that are passed over; more are an error
MISSING = {  # counters of iterations that do not come, in words
    "gaps": "dropped by the stream's queue",
    "missed_before_join": "gone by before the stream was joined",
    "unreadable": "not readable",
}


@dataclass(frozen=True, kw_only=True)
class IterationCopy:
    """One iteration; written_s: when it was recorded, in seconds since 1970, NaN if not known."""

    layout: Layout
    written_s: float


class StreamCopier:
    """What a reader gets, whole, or of `records` only the chosen ones. Tells what it leaves out."""

    def __init__(self, reader: Any, *, records: Collection[str] | None = None) -> None:
        self._reader, self._records = reader, records
        self._notices = StreamWarnings(reader.name)
        self._passed_over = 0  # iterations in a row
        self.unreadable = 0

    def next(self) -> IterationCopy | None:
        """The next iteration, if one is there; what cannot be read is told and passed over."""
        arrival: Any = None
        try:
            if (arrival := self._reader.poll()) is None:
                return None
            layout: Layout = arrival.copy(self._chosen(arrival))
        except StreamBroken as e:
            log.warning("%s: an iteration did not come whole: %s", self._reader.name, e)
            return None
        except DataError as e:
            self._pass_over(e)
            return None
        finally:
            if arrival is not None:
                arrival.release()  # the simulation may go on
        self._passed_over = 0
        return IterationCopy(layout=layout, written_s=getattr(self._reader, "written_s", math.nan))

    def _chosen(self, arrival: Any) -> Collection[str] | None:
        if self._records is None:
            return None
        offers = arrival.offers()
        missing = sorted(set(self._records) - set(offers))
        if len(missing) == len(self._records):
            raise ConfigError(
                f"--records: wanted {', '.join(missing)}, got a stream of {', '.join(offers)}. "
                "Name records of the stream, as in e/momentum,e/weighting,E."
            )
        if missing:
            words = f"it has no {', '.join(missing)}; the others are taken"
            self._notices.say(f"no {missing}", words, iteration=arrival.iteration)
        return self._records

    def _pass_over(self, error: DataError) -> None:
        self.unreadable += 1
        self._passed_over += 1
        log.warning("%s: an iteration is left out: %s", self._reader.name, error)
        if self._passed_over > UNREADABLE:
            raise error

    def notice(self, name: str, words: str, iteration: int) -> None:
        """Warn once in a stream."""
        self._notices.say(name, words, iteration=iteration)

    @property
    def state(self) -> StreamState:
        """Of the stream."""
        state: StreamState = self._reader.state()
        return state

    @property
    def over(self) -> bool:
        return self.state in OVER

"""Copy a stream's iterations unchanged, releasing each one immediately."""

from __future__ import annotations

import logging
from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING

from workflow.data.types import StreamState
from workflow.errors import ConfigError, DataError, IterationSkipped, StreamBroken
from workflow.streams.openpmd.schema import Layout
from workflow.streams.openpmd.step import StreamWarnings
from workflow.streams.status import OVER

if TYPE_CHECKING:
    from workflow.streams.openpmd.iteration import Iteration
    from workflow.streams.readers.proxy import ProxyArrival, ProxyReader
    from workflow.streams.readers.step_reader import StepReader

log = logging.getLogger(__name__)

POLL_S = 0.001  # polling interval for the next iteration
UNREADABLE = 4  # consecutive unreadable iterations to skip before raising
MISSING = {  # descriptions of the counters of missing iterations
    "gaps": "dropped by the stream's queue",
    "missed_before_join": "published before the stream was joined",
    "unreadable": "not readable",
}


@dataclass(frozen=True, kw_only=True)
class IterationCopy:
    """A copied iteration and the Unix time at which it was recorded (NaN if unknown)."""

    layout: Layout
    written_s: float


class StreamCopier:
    """Copies all records, or only `records`, from a reader, and warns about anything skipped."""

    def __init__(
        self, reader: StepReader | ProxyReader, *, records: Collection[str] | None = None
    ) -> None:
        self._reader = reader
        self._records = records
        self._warnings = StreamWarnings(reader.name)
        self._skipped = 0  # consecutive skipped iterations
        self.unreadable = 0

    def next(self) -> IterationCopy | None:
        """Return the next iteration, or None if there is none or it is unreadable.

        Raises:
            ConfigError: The iteration has none of the selected records.
            DataError: More than `UNREADABLE` consecutive iterations were unreadable.
        """
        arrival = None
        try:
            arrival = self._reader.poll()
            if arrival is None:
                return None
            layout = arrival.copy(self._chosen(arrival))
        except StreamBroken as e:
            log.warning("%s: an iteration arrived incomplete: %s", self._reader.name, e)
            return None
        except DataError as e:
            self._skip(e)
            return None
        finally:
            if arrival is not None:
                arrival.release()  # unblocks the simulation
        self._skipped = 0
        return IterationCopy(layout=layout, written_s=self._reader.written_s)

    def _chosen(self, arrival: Iteration | ProxyArrival) -> Collection[str] | None:
        if self._records is None:
            return None
        available = arrival.offers()
        missing = sorted(set(self._records) - set(available))
        if len(missing) == len(self._records):
            raise ConfigError(
                f"--records: the stream has no {', '.join(missing)}. Available records: "
                f"{', '.join(available)}. Separate names with commas, e.g. "
                "e/momentum,e/weighting,E."
            )
        if missing:
            message = f"the stream has no {', '.join(missing)}; copying the other records"
            self._warnings.warn(f"no {missing}", message, iteration=arrival.iteration)
        return self._records

    def _skip(self, error: DataError) -> None:
        self.unreadable += 1
        self._skipped += not isinstance(error, IterationSkipped)  # a recording always advances
        log.warning("%s: skipping an iteration: %s", self._reader.name, error)
        if self._skipped > UNREADABLE:
            raise error

    def notice(self, name: str, message: str, iteration: int) -> None:
        """Log a warning once per stream."""
        self._warnings.warn(name, message, iteration=iteration)

    @property
    def state(self) -> StreamState:
        """The state of the stream."""
        return self._reader.state()

    @property
    def over(self) -> bool:
        return self.state in OVER

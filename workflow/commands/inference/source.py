"""Read the iterations of files and live streams, and queue those that arrive too fast."""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Generator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from workflow.data.abilities.transform_abilities import parameter_names
from workflow.data.contract import DataContract
from workflow.data.plugins import suggest_name
from workflow.data.protocols import Transform
from workflow.data.types import Dropped, Frame
from workflow.errors import ConfigError
from workflow.ingest.local.offline import (
    Iteration,
)
from workflow.ingest.local.pipeline import Pipeline
from workflow.ingest.local.unseen_data import is_stream, read_simulations, source_config
from workflow.streams.readers.copier import POLL_S

WAIT_S = 0.05  # longest wait between two checks for a stop request


class Source:
    """One simulation, over all restart generations, as far as it fits a model's contract.

    `parameters` replace the simulation's own. One that the model does not take raises ConfigError.

    Attributes:
        live: Whether the first series is an SST stream.
        reports: What has been read of each generation.
    """

    def __init__(
        self,
        paths: Sequence[Path],
        chain: Sequence[Transform],
        header: Mapping[str, Any],
        wait_s: float,
        parameters: Mapping[str, float] | None = None,
    ) -> None:
        self._contract = DataContract.from_stored(header)
        self._chain = chain
        self._parameters = parameters or {}
        listed = (names or () for names in parameter_names(chain))
        known = {*self._contract.parameters}.union(*listed)
        for name in self._parameters.keys() - known:
            hint = suggest_name(name, known) if known else " It has none."
            raise ConfigError(f"--parameter: the model has no parameter '{name}'.{hint}")
        found = read_simulations(
            paths, chain, source_config(header), "infer", contract=self._contract, wait_s=wait_s
        )
        self._generations = list(found)
        if self._generations[-1].index:
            raise ConfigError(
                "--on takes one simulation, and series that add records to it. Run infer for each."
            )
        self.live = is_stream(paths[0])
        self.reports = [generation.report for generation in self._generations]

    def read(self) -> Generator[Iteration | None]:
        """Yield the iterations, and None while there is none."""
        for series in self._generations:
            pipeline = Pipeline(self._chain, seed=0, contract=self._contract, where=series.path)
            with closing(series.iterations) as iterations:
                for item in iterations:
                    frames = map(self._with_parameters, item.frames if item else ())
                    yield item and replace(item, frames=[*map(pipeline.admit, frames)])

    def _with_parameters(self, frame: Frame | Dropped) -> Frame | Dropped:
        if isinstance(frame, Dropped):
            return frame
        return replace(frame, parameters={**frame.parameters, **self._parameters})


@dataclass(frozen=True, kw_only=True)
class Work:
    """The next iteration to predict.

    Attributes:
        behind: Whether the queue is so long that blocks should be skipped.
        dropped: Numbers of the iterations since the previous work that get no prediction.
        context: The latest of those, which can still update the recurrent state.
    """

    iteration: Iteration
    behind: bool
    dropped: Sequence[int]
    context: Sequence[Iteration]


class IterationQueue:
    """Reads ahead in a thread, and decides what to give up under back-pressure.

    With more than half of `size` iterations waiting, work is marked `behind`. A full queue blocks
    the source until such work has been completed. Only then does it overflow, which drops all
    iterations but the newest. A `lossless` queue only ever blocks. A burst counts as one iteration.
    """

    def __init__(self, items: Generator[Iteration | None], *, size: int, lossless: bool) -> None:
        self._size, self._lossless = size, lossless
        self._waiting: deque[Iteration] = deque()
        self._evicted: list[int] = []
        self._behind = self._may_drop = self._closed = self._ended = False
        self._error: Exception | None = None
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self._fill, args=(items,), daemon=True)
        self._thread.start()

    def _fill(self, items: Generator[Iteration | None]) -> None:
        try:
            with closing(items):
                for item in items:
                    if self._closed:
                        break
                    if item is None:
                        time.sleep(POLL_S)
                    else:
                        self._put(item)
        except Exception as e:  # raised by `over`, after the earlier iterations
            self._error = e
        finally:
            self._ended = True

    def _put(self, item: Iteration) -> None:
        with self._changed:
            self._changed.wait_for(
                lambda: self._length() < self._size or self._may_drop or self._closed
            )
            while self._length() == self._size:
                self._evicted.append(self._waiting.popleft().number)
            self._waiting.append(item)
            self._changed.notify_all()

    def _length(self) -> int:
        return sum(not item.has_followers for item in self._waiting)

    def take(self) -> Work | None:
        """Mark the previous work as completed and return the next, or None after a short wait."""
        with self._changed:
            if not self._changed.wait_for(lambda: self._waiting, WAIT_S):
                self._behind = self._may_drop = False
                return None
            backlog = sum(not (item.delayed or item.has_followers) for item in self._waiting)
            behind = not self._lossless and (backlog > self._size / 2 or bool(self._evicted))
            self._behind, self._may_drop = behind, behind and self._behind
            older = len(self._waiting) - 1 if self._evicted else 0
            context = [self._waiting.popleft() for _ in range(older)]
            dropped, self._evicted = self._evicted + [item.number for item in context], []
            self._changed.notify_all()
            return Work(
                iteration=self._waiting.popleft(), behind=behind, dropped=dropped, context=context
            )

    def over(self) -> bool:
        """Return whether all work has been taken; then raise the source's error, if any."""
        over = self._ended and not self._waiting
        if over and self._error:
            raise self._error
        return over

    def close(self) -> None:
        """Leave the source. A thread that is still connecting ends by itself."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self._thread.join(2.0)

"""A producer that streams a recorded series at a chosen rate.

Records, boxes, iterations and the names of species and meshes are preserved, so consumers see the
same data as from the original simulation.
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from workflow import streams
from workflow.data.plugins import MAX_SIZE, at_most
from workflow.data.protocols import Arrival, StreamReader
from workflow.data.types import Frame, Hosting, Series, StreamState
from workflow.errors import BillowError, ConfigError, DataError, IterationSkipped, StreamBroken
from workflow.streams.files.series import detect_engine, series_exists

if TYPE_CHECKING:
    from workflow.streams.readers.probe import RecordingInfo

POLL_S = 0.002  # polling interval; files give no notification of new iterations


@dataclass(frozen=True, kw_only=True)
class Recording:
    """Re-streams a recording: an archive, or an openPMD series (BP4, BP5, HDF5, JSON) of any code.

    Attributes:
        path: A `billow record` archive, a BP folder, an .h5 or .json file, a pattern such as
            "simData_%06T.bp5", or a folder of such files.
        rate_hz: Outputs per second; 0 for no limit. Inline runs ignore it.
        first_step: First iteration number to stream, inclusive.
        last_step: Last iteration number to stream, inclusive.
        period: Stream every n-th of the selected outputs.
        repeat: Number of passes. Iteration numbers and time keep increasing across passes.

    Raises:
        ConfigError: A setting is invalid or, on first use, the recording cannot be opened.
    """

    path: str
    rate_hz: float = 0.0
    first_step: int | None = None
    last_step: int | None = None
    period: int = 1
    repeat: int = 1

    def __post_init__(self) -> None:
        at_most(self, MAX_SIZE, "repeat")
        if not self.path:
            raise ConfigError("Recording.path is empty. Set it to the path of a recorded series.")
        if not 0 <= self.rate_hz < float("inf"):
            raise ConfigError(
                "Recording.rate_hz must be a finite, positive number of iterations per second, "
                f"or 0 for no limit, got {self.rate_hz}."
            )
        if self.period < 1 or self.repeat < 1:
            raise ConfigError(
                f"Recording: period and repeat must be at least 1, got {self.period} and "
                f"{self.repeat}."
            )
        first, last = self.first_step, self.last_step
        if first is not None and last is not None and first > last:
            raise ConfigError(
                f"Recording requires first_step <= last_step, got {first} and {last}."
            )

    def offers(self) -> tuple[str, ...]:
        return self._described.records

    def series(self) -> Series:
        return self._described.series

    def boxes(self) -> int:
        return self._described.boxes

    def iteration_bytes(self) -> int:
        """Return the size of the largest recorded iteration in bytes."""
        return self._described.iteration_bytes

    def iterations(self, seed: int, *, hosting: Hosting) -> Iterator[tuple[Frame, ...]]:
        """Return an iterator over the recorded iterations. The seed is unused."""
        rate_hz = self.rate_hz if hosting is Hosting.PROCESSES else 0.0
        return _paced(self._repeated(), rate_hz)

    @property
    def outputs(self) -> tuple[int, ...]:
        """Recorded numbers of the streamed iterations, repeated for each pass."""
        wanted = [i for i in self._described.iterations if self._wants(i)]
        return tuple(wanted[:: self.period]) * self.repeat

    # ------------------------------------------------------------ reading

    def _repeated(self) -> Iterator[tuple[Frame, ...]]:
        shift = 0  # [steps]
        for _ in range(self.repeat):
            seen: list[int] = []
            for frames in self._once():
                seen.append(frames[0].iteration)
                yield tuple(shift_frame(frame, shift) for frame in frames)
            if not seen:
                raise DataError(
                    f"{self.path}: no iteration from {self.first_step} to {self.last_step}. "
                    "Set first_step and last_step to a range within the recording."
                )
            seen.sort()
            gap = seen[-1] - seen[-2] if len(seen) > 1 else 1
            shift += seen[-1] - seen[0] + gap

    def _once(self) -> Iterator[tuple[Frame, ...]]:
        reader = self._open()
        try:
            taken, total = 0, sum(map(self._wants, self._described.iterations))
            passed_last = False
            for arrival in _arrivals(reader, self.path):
                wanted = self._wants(arrival.iteration)
                if wanted and taken % self.period == 0:
                    frames = read_all_frames(arrival, self.path)
                    arrival.release()
                    yield frames
                else:
                    arrival.release()
                taken += wanted
                passed_last |= self.last_step is not None and arrival.iteration >= self.last_step
                if passed_last and taken >= total:
                    return  # ignore the rest, even if it is truncated
        finally:
            reader.close()

    def _wants(self, iteration: int) -> bool:
        after = self.first_step is None or iteration >= self.first_step
        return after and (self.last_step is None or iteration <= self.last_step)

    def _open(self) -> StreamReader:
        path, engine = self._locate()
        return streams.open_reader(engine, path, name="recording", deadline_s=0.0, follow=False)

    @cached_property
    def _described(self) -> RecordingInfo:
        path, engine = self._locate()
        with _as_error_of_path():
            return streams.describe(path, engine)

    def _locate(self) -> tuple[Path, str]:
        """Return the path of the series and its engine."""
        path = Path(self.path)
        with _as_error_of_path():
            engine = detect_engine(path)
            if not series_exists(path, engine):
                raise ConfigError(
                    f"'{self.path}' does not exist. Use an absolute path, or one relative to "
                    "the working directory or the config file."
                )
        return path, engine


@contextmanager
def _as_error_of_path() -> Iterator[None]:
    try:
        yield
    except BillowError as e:
        raise ConfigError(f"Recording.path: {e}") from e


def shift_frame(frame: Frame, steps: int) -> Frame:
    """Return the frame with its iteration and time advanced by `steps`."""
    if steps == 0:
        return frame
    return dataclasses.replace(
        frame, iteration=frame.iteration + steps, time_s=frame.time_s + steps * frame.dt_s
    )


def read_all_frames(arrival: Arrival, path: str) -> tuple[Frame, ...]:
    """Read all records of an iteration, as frames ordered by box index."""
    boxes = sorted(arrival.boxes, key=lambda box: box.index)
    frames: list[Frame] = []
    for outcome in arrival.read(boxes, arrival.offers()):
        if not isinstance(outcome, Frame):
            raise DataError(
                f"{path}, iteration {arrival.iteration}, box {outcome.key.box}: cannot be read: "
                f"{outcome.reason}. Leave the iteration out with first_step and last_step."
            )
        frames.append(outcome)
    return tuple(frames)


def _arrivals(reader: StreamReader, path: str) -> Iterator[Arrival]:
    """Yield every iteration of a series; raise StreamBroken if it is truncated."""
    last: int | None = None
    while True:
        try:
            arrival = reader.poll()
        except IterationSkipped:
            continue  # `describe` has named it
        if arrival is not None:
            last = arrival.iteration
            yield arrival
            continue
        if reader.state() is StreamState.ENDED:
            return
        if reader.state() is StreamState.PRODUCER_LOST:
            raise StreamBroken(
                f"{path} is truncated: its writer never closed it. The last complete iteration is "
                f"{last}. Set last_step to stream only the complete iterations."
            )
        time.sleep(POLL_S)


def _paced(iterations: Iterator[tuple[Frame, ...]], rate_hz: float) -> Iterator[tuple[Frame, ...]]:
    """Limit the iteration rate, without bursting to catch up after a slow consumer."""
    due = time.monotonic()
    for frames in iterations:
        if rate_hz > 0:
            wait_s = due - time.monotonic()
            if wait_s > 0:
                time.sleep(wait_s)
            due = max(due, time.monotonic()) + 1 / rate_hz
        yield frames

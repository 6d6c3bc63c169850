"""The time of a model step on the whole grid, beside that of the simulation for its interval.

These times are only reported. They decide no other result.
"""

from __future__ import annotations

import math
import statistics
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

from workflow.data.types import Box
from workflow.errors import sanitise_text
from workflow.scoring.scores import TIE, counted
from workflow.system.output_timer import Pace

VERSION = 1


class Timing(NamedTuple):
    """A duration, what it ran `on` as far as that is known, and whether it is only `estimated`."""

    seconds: float
    on: str = ""
    estimated: bool = False

    @classmethod
    def of_pace(cls, pace: Pace, outputs: float, processes: str = "") -> Timing:
        """Return the time of a simulation for so many outputs."""
        on = ", ".join(filter(None, [pace.computed_on, processes]))
        return cls(outputs * pace.compute_s, on)

    def __str__(self) -> str:
        duration = f"{self.seconds:.3g} s" if self.seconds >= 0.9995 else ""
        duration = duration or f"{1e3 * self.seconds:.3g} ms"
        about = "an estimated " if self.estimated else ""
        return f"{about}{duration} ({self.on})" if self.on else f"{about}{duration}"


@dataclass(frozen=True, kw_only=True)
class StepCost:
    """The entry "cost" of summary.json; see docs/scores.md.

    Attributes:
        grid: The whole one, in the order of the arrays.
        outputs: Those of the simulation that one model step spans.
        model: One step of one state.
        simulation: The same outputs, if their time is known.
        from_files: Whether the data was read from files.
    """

    grid: tuple[int, ...]
    outputs: int
    model: Timing
    simulation: Timing | None = None
    from_files: bool = False

    def sentences(self) -> list[str]:
        """State both times, and which is shorter."""
        own = f"A model step on {describe_grid(self.grid)} takes {self.model}."
        if self.simulation is None:
            why = "its data came from files" if self.from_files else "it could not be measured"
            return [f"{own} The simulation's time is unknown, as {why}."]
        return [own, self.compared_with("simulation", self.simulation)]

    def compared_with(self, solver: str, timing: Timing) -> str:
        """State the time of a solver for the interval of a model step, and which is faster."""
        interval = counted(self.outputs, "output")
        text = f"For that interval, {interval}, the {solver} took {timing}."
        ratio = self.model.seconds / timing.seconds
        if ratio > TIE:
            return f"{text} The model is SLOWER than the {solver}, by a factor of {ratio:.1f}."
        if TIE * ratio < 1:
            return f"{text} The model is faster than the {solver}, by a factor of {1 / ratio:.1f}."
        return f"{text} The model is as fast as the {solver}."

    def to_stored(self) -> dict[str, Any]:
        """Return the JSON values."""
        return {
            "version": VERSION,
            "grid": [*self.grid],
            "outputs": self.outputs,
            "model": self.model._asdict(),
            "simulation": self.simulation._asdict() if self.simulation else None,
            "from_files": self.from_files,
        }

    @classmethod
    def from_stored(cls, stored: Any) -> StepCost | None:
        """Invert `to_stored`. Return None for anything else."""
        try:
            if stored["version"] != VERSION:
                return None
            return cls(
                grid=tuple(map(int, stored["grid"])),
                outputs=int(stored["outputs"]),
                model=_stored_timing(stored["model"]),
                simulation=_stored_timing(stored["simulation"]) if stored["simulation"] else None,
                from_files=bool(stored["from_files"]),
            )
        except LookupError, TypeError, ValueError, OverflowError:
            return None


def _stored_timing(stored: Any) -> Timing:
    seconds = float(stored["seconds"])
    if not 0 < seconds < math.inf:
        raise ValueError(f"{seconds} is no duration")
    return Timing(seconds, sanitise_text(stored["on"])[:200], bool(stored["estimated"]))


class StepTimer:
    """Times the predictions of single states that are made anyway."""

    def __init__(self) -> None:
        self._seconds = defaultdict[int, list[float]](list)  # by the number of cells

    @contextmanager
    def timing(self, samples: int, grid: Sequence[int]) -> Iterator[None]:
        """Enclose a prediction. A batch says little about a single state, and is left out."""
        began = time.perf_counter()
        yield
        if samples == 1:
            self._seconds[math.prod(grid)].append(time.perf_counter() - began)

    def result(self, grid: Sequence[int]) -> Timing:
        """Return the median of the largest predictions, scaled to a grid by its cells."""
        cells = max(self._seconds)
        seconds = statistics.median_low(self._seconds[cells])
        return Timing(seconds * math.prod(grid) / cells, estimated=cells != math.prod(grid))


def whole_grid(box: Box, grid: Sequence[int], *, is_patch: bool = False) -> tuple[int, ...]:
    """Return the grid of the whole domain, for a sample of a box with this grid."""
    if len(grid) != len(box.extent):
        return tuple(grid)
    domain = box.domain.shape if box.domain else box.extent
    if is_patch and math.prod(grid) < math.prod(box.extent):
        return domain[::-1]
    axes = zip(grid, domain[::-1], box.extent[::-1], strict=True)
    return tuple(round(own * whole / max(1, extent)) for own, whole, extent in axes)


def describe_grid(grid: Sequence[int]) -> str:
    """Return a text such as "64x128 cells"."""
    return f"{'x'.join(map(str, grid))} cells"


def describe_threads(device: str, threads: int) -> str:
    """Return what a model has run on. Threads matter only on a CPU."""
    return f"{device}, {counted(threads, 'thread')}" if device == "CPU" else device

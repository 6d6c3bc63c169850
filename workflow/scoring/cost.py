"""The time of a model step on the whole grid, beside that of the simulation for its interval.

These times are only reported, and decide no other result. They are compared only if both can be
trusted.
"""

from __future__ import annotations

import math
import os
import statistics
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from workflow.data.types import Box
from workflow.errors import sanitise_text
from workflow.migrations.costs import current_cost
from workflow.scoring.outcome import TIE
from workflow.system.output_timer import Pace, core_wait_s
from workflow.system.plural import counted

VERSION = 2
BUSY = 0.25  # the share of a time that may be spent in waiting for a core
HANDOVER_S, HANDOVER_CELL_S = 3e-3, 5e-8  # the most that a finished output takes, and each cell
LONG_SET_UP = 3  # times the rest of a simulation
TIMED = 32  # predictions of one size


class Timing(NamedTuple):
    """A duration.

    Attributes:
        seconds: The wall time.
        on: What it ran on, as far as that is known.
        estimated: Whether it was derived from another time.
        busy: Whether much of it was spent in waiting for a core; None if unknown.
    """

    seconds: float
    on: str = ""
    estimated: bool = False
    busy: bool | None = False

    @property
    def doubt(self) -> str:
        """Why it cannot be trusted, or ""."""
        if self.busy:
            return "was measured on a busy machine"
        if self.estimated:
            return "is only an estimate"
        return "may have been measured on a busy machine" if self.busy is None else ""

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
        computed_at_once: Whether the simulation seems to have only handed over finished outputs.
    """

    grid: tuple[int, ...]
    outputs: int
    model: Timing
    simulation: Timing | None = None
    from_files: bool = False
    computed_at_once: bool = False

    def with_paces(self, paces: Sequence[Pace], outputs: float, processes: str = "") -> StepCost:
        """Add the time of so many outputs, from the paces of one simulation or several members.

        A set-up that dwarfs outputs of nearly no time may have computed them all. Beside slower
        outputs it may also be a compilation. Their time is an estimate if that doubt decides.
        """
        handover_s = HANDOVER_S + HANDOVER_CELL_S * math.prod(self.grid)
        timed = [pace for pace in paces if not _hands_over(pace, handover_s)]
        if 2 * len(timed) < len(paces):
            return replace(self, computed_at_once=True)
        if not timed:
            return self
        seconds = statistics.fmean(pace.compute_s for pace in timed)
        waits_s = [pace.core_wait_s for pace in timed if pace.core_wait_s is not None]
        busy = statistics.fmean(waits_s) > BUSY * seconds if waits_s else None
        on = describe_hosts((pace.computed_on for pace in timed), processes)
        set_up_s = statistics.fmean(pace.set_up_s for pace in timed)
        decides = seconds < TIE * self.model.seconds / outputs < seconds + set_up_s
        estimated = decides and set_up_s > LONG_SET_UP * seconds
        return replace(self, simulation=Timing(outputs * seconds, on, estimated, busy))

    def sentences(self) -> list[str]:
        """State both times, and which is shorter."""
        own = f"A model step on {describe_grid(self.grid)} takes {self.model}."
        if self.simulation is None:
            return [f"{own} {self.comparison('simulation')}"]
        return [own, self.comparison("simulation")]

    def comparison(self, solver: str) -> str:
        """State the time of the simulation, by this name, and which is faster or why neither is."""
        if (timing := self.simulation) is None:
            why = "its data came from files" if self.from_files else "it could not be measured"
            if self.computed_at_once:
                why = "its long set-up may have computed many outputs at once"
            return f"The {solver}'s time is unknown, as {why}."
        interval = counted(self.outputs, "output")
        text = f"For that interval, {interval}, the {solver} took {timing}."
        for name, doubt in (("model", self.model.doubt), (solver, timing.doubt)):
            if doubt:
                return f"{text} The times are not compared, as that of the {name} {doubt}."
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
            "computed_at_once": self.computed_at_once,
        }

    @classmethod
    def from_stored(cls, stored: Any) -> StepCost | None:
        """Invert `to_stored`. Return None for anything else."""
        try:
            stored = current_cost(stored)
            if stored["version"] != VERSION:
                return None
            return cls(
                grid=tuple(map(int, stored["grid"])),
                outputs=int(stored["outputs"]),
                model=_stored_timing(stored["model"]),
                simulation=_stored_timing(stored["simulation"]) if stored["simulation"] else None,
                from_files=bool(stored["from_files"]),
                computed_at_once=bool(stored["computed_at_once"]),
            )
        except LookupError, TypeError, ValueError, OverflowError:
            return None


def _hands_over(pace: Pace, handover_s: float) -> bool:
    own_s = pace.compute_s - (pace.core_wait_s or 0.0)
    return own_s < handover_s and pace.set_up_s > LONG_SET_UP * own_s


def _stored_timing(stored: Any) -> Timing:
    seconds = float(stored["seconds"])
    if not 0 < seconds < math.inf:
        raise ValueError(f"{seconds} is no duration")
    busy = None if stored["busy"] is None else bool(stored["busy"])
    return Timing(seconds, sanitise_text(stored["on"])[:200], bool(stored["estimated"]), busy)


class StepTimer:
    """Times the first predictions of single states that are made anyway."""

    def __init__(self) -> None:
        self._times = defaultdict[int, list[Timing]](list)  # by the number of cells

    @contextmanager
    def timing(self, samples: int, grid: Sequence[int]) -> Iterator[None]:
        """Enclose a prediction. A batch says little about a single state, and is left out."""
        if samples != 1 or len(self._times[math.prod(grid)]) == TIMED:
            yield
            return
        before = _core_waits_s()
        began = time.perf_counter()
        yield
        seconds = time.perf_counter() - began
        waits_s = [wait_s - before.get(thread, 0.0) for thread, wait_s in _core_waits_s().items()]
        busy = max(waits_s) > BUSY * seconds if waits_s else None
        self._times[math.prod(grid)].append(Timing(seconds, busy=busy))

    def result(self, grid: Sequence[int]) -> Timing:
        """Return the median of the largest predictions, scaled to a grid by its cells.

        A single prediction includes the network's set-up, so it gives only an estimate.
        """
        cells = max(self._times)
        times = sorted(self._times[cells], key=lambda one: one.seconds)
        median = times[(len(times) - 1) // 2]
        estimated = cells != math.prod(grid) or len(times) == 1
        return median._replace(
            seconds=median.seconds * math.prod(grid) / cells, estimated=estimated
        )


def _core_waits_s() -> dict[str, float]:
    """Read all threads, because a prediction waits for the slowest."""
    waits_s = {one: core_wait_s(f"self/task/{one}") for one in os.listdir("/proc/self/task")}
    return {thread: wait_s for thread, wait_s in waits_s.items() if not math.isnan(wait_s)}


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
    return "1 cell" if math.prod(grid) == 1 else f"{'x'.join(map(str, grid))} cells"


def describe_hosts(hosts: Iterable[str], processes: str = "") -> str:
    """Return what a simulation has run on."""
    names = {*hosts}
    where = "".join(names) if len(names) <= 1 else counted(len(names), "host")
    return ", ".join(filter(None, [where, processes]))


def describe_threads(device: str, threads: int) -> str:
    """Return what a model has run on. Threads matter only on a CPU."""
    return f"{device}, {counted(threads, 'thread')}" if device == "CPU" else device

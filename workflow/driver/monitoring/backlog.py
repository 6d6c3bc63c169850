"""Bound the time for which a run holds up its simulation.

Another program does not report its waits. It can wait only during a backlog, in which the readers
never run out of outputs. It also computes for a part of that time, so this is an upper bound.
"""

from __future__ import annotations

from typing import NamedTuple

from workflow.config.loader import Config

SLACK = 0.1  # readers that are idle for this share of the time between two outputs keep up
FEWEST_FREE = 3  # outputs without a backlog that show the simulation's own pace


class Clocks(NamedTuple):
    """Running totals of seconds."""

    now: float
    full: float  # with no room for another output, because of training
    free: float  # in which the run had no output to work on
    idle: float  # in which a reader found none


class BacklogMeter:
    """Sums the intervals between outputs in which the run was behind.

    Attributes:
        can_wait: Whether the source has a simulation that waits for the run.
        total_s: The time from the first output to the latest.
        behind_s: The part of it with a backlog.
        full_s: The part of that in which the readers waited for training.
    """

    def __init__(self, config: Config, *, inline: bool) -> None:
        self._config = config
        self._inline = inline
        self.can_wait = config.source.simulation_can_wait  # while the contact files exist
        self._last: Clocks | None = None
        self.total_s = 0.0
        self.behind_s = 0.0
        self.full_s = 0.0
        self._has_kept_up = False  # in the latest interval
        self._free_s = 0.0
        self._free_outputs = 0

    def note_output(self, clocks: Clocks, outputs: int = 1) -> None:
        """Record that one or more outputs have arrived."""
        last = self._last or clocks
        self._last = clocks
        took = Clocks(*(now - before for now, before in zip(clocks, last, strict=True)))
        self.total_s += took.now
        is_behind = min(took.free, took.idle) < SLACK * took.now
        if is_behind:
            self.behind_s += took.now
            self.full_s += took.full
        elif self._has_kept_up:  # otherwise the earlier output was seen late
            self._free_s += took.now
            self._free_outputs += outputs
        self._has_kept_up = took.now > 0 and not is_behind

    def free_interval_s(self) -> float | None:
        """Return the mean time between those outputs for which the run has waited, if enough."""
        if self._free_outputs < FEWEST_FREE or self._free_s <= 0:
            return None
        return self._free_s / self._free_outputs

    def result(self) -> dict[str, object] | None:
        """Return the summary's `simulation_wait`, or None if no simulation is known to run."""
        source = self._config.source
        if not self.can_wait:
            return {"cause": "files"} if source.follow or source.producer else None
        if self._inline and source.producer is not None:
            return {"cause": "turns"}
        if not self.total_s:
            return None
        # The readers of an ensemble may be busy because they compute its members.
        behind_s = self.behind_s if source.ensemble is None else self.full_s
        is_of_training = self.full_s >= behind_s / 2
        takes_budget = not (self._inline and source.ensemble)
        if is_of_training and takes_budget and self._config.replay.stall_budget is None:
            cause = "training"
        elif self._inline:
            cause = "inline"
        else:
            cause = "budget" if is_of_training else "readers"
        return {"cause": cause, "fraction": behind_s / self.total_s, "measured": False}

"""Hold a config's `Assumptions` against every output, and end the run if the data contradicts one.

An output counts once it is part of a sample. So outputs that are dropped count for nothing, and
nor does the change across a gap or a restart.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NoReturn

import numpy as np

from workflow.data.abilities.patches import is_part
from workflow.data.types import Array, Box, Member
from workflow.data.windows import TimeWindows
from workflow.errors import ConfigError
from workflow.ingest.assumptions import Assumptions, Discontinuity, Evidence, Integrals
from workflow.scoring.domain import CHANGED, ROUNDING, axis_name

PERIODIC = "learners.model.network.periodic"
CONSERVED = "learners.model.conserved"
REPEATED = "learners.model.repeated"
OF_PARTS = (
    " A tile or one rank's box is neither periodic nor closed. Join them with Assemble, or put a "
    "Patch into replay.augment."
)
HARMFUL = 0.003  # of a channel's largest standard deviation, by which its mean may drift in all
EDGE_OUTPUTS = 4  # with a discontinuity at the edge, which show a wall
UNCOPIED_OUTPUTS = 2  # a solver may not have filled the ghost cells of its initial state


@dataclass
class _Track:
    """What is remembered of one box of one simulation.

    Attributes:
        pending: Its latest outputs that are in no sample yet, each with the one before it.
        drift: Of the means, in the steps where that was a noticeable part of the change.
        spread: The largest standard deviation of each conserved channel.
    """

    pending: deque[tuple[Evidence | None, Evidence]]
    latest: Evidence | None = None
    drift: Array | float = 0.0
    spread: Array | float = 0.0
    uncopied: Counter[int] = field(default_factory=Counter)  # outputs, by axis


class AssumptionCheck:
    """Takes the evidence of all outputs in stream order.

    Args:
        assumptions: Those of the config.
        windows: The run's time windows.
    """

    def __init__(self, assumptions: Assumptions, windows: TimeWindows) -> None:
        self._assumed = assumptions
        self._windows = windows
        self._tracks: dict[tuple[int, int], _Track] = {}  # by member and box
        self._at_edge = Counter[int]()  # outputs with a lasting discontinuity there, by axis
        self._inside = Counter[int]()  # and those with one elsewhere, such as a shock
        self._where = ""

    def add(
        self,
        evidence: Sequence[Evidence],
        samples: Collection[int],
        *,
        iteration: int,
        member: Member | None,
    ) -> None:
        """Judge an output, of which the boxes in `samples` have ended a time window.

        Raises:
            ConfigError: The data contradicts an assumption.
        """
        self._where = f"at iteration {iteration}"
        if member is not None:
            self._where = f"at iteration {member.iteration} of member {member.index}"
            running = {member.index, *(member.running or ())}
            self._tracks = {key: one for key, one in self._tracks.items() if key[0] in running}
        self._check_static()
        windows = self._windows
        steps = (min(windows.length, windows.validation_length) - 1) * windows.stride
        for new in self._assumed.combined(evidence):
            key = member.index if member else -1, new.box.index
            track = self._tracks.setdefault(key, _Track(deque(maxlen=max(1, steps))))
            track.pending.append((track.latest, new))
            track.latest = new
            while track.pending and new.box.index in samples:
                earlier, later = track.pending.popleft()
                self._check_repeats(track, later)
                if earlier is not None:
                    self._check_edges(earlier.discontinuities, later)
                    self._check_integrals(track, earlier.integrals, later)

    def _check_static(self) -> None:
        for record in {*self._assumed.static} & {*self._windows.description.varying}:
            raise ConfigError(
                f"source.layout: '{record}' is declared static, but has changed {self._where}. "
                "Remove its 'static'. To predict it, also move it from NextStep's 'given' to its "
                "'records', as `billow init --from` does for data in which it changes."
            )

    def _check_repeats(self, track: _Track, output: Evidence) -> None:
        track.uncopied.update(output.uncopied)
        for axis in output.uncopied:
            if track.uncopied[axis] >= UNCOPIED_OUTPUTS:
                repeated = self._assumed.repeated
                name = axis_name(axis, len(repeated), output.box.axes)
                self._refuse(
                    f"{REPEATED}: the last {repeated[axis]} cell(s) along {name} are no copies of "
                    f"the first ones {self._where}. Train with "
                    f"{override(REPEATED, _with(repeated, axis, 0))}.",
                    output.box,
                )

    def _check_edges(self, before: Mapping[int, Discontinuity], output: Evidence) -> None:
        """A shock may pass the edge of a periodic axis, and a jump in the initial state heals."""
        for axis, found in output.discontinuities.items():
            earlier = before.get(axis)
            if not found.at_edge:
                self._inside[axis] += 1
            elif earlier and earlier.at_edge and found.dominance > 0.999 * earlier.dominance:
                self._at_edge[axis] += 1
                if self._at_edge[axis] >= EDGE_OUTPUTS + self._inside[axis]:
                    self._refuse_axis(axis, found, output)

    def _refuse_axis(self, axis: int, found: Discontinuity, output: Evidence) -> NoReturn:
        name = axis_name(axis, output.axes, output.box.axes)
        flags = _with(np.resize(self._assumed.periodic, output.axes).tolist(), axis, False)
        text = (
            f"{PERIODIC}: the data is not periodic along {name}. The fields have a lasting jump "
            f"or kink at that edge {self._where}. Train with {override(PERIODIC, flags)}"
        )
        if found.repeats:  # two walls can have equal values too
            counts = _with(self._assumed.repeated or [0] * output.axes, axis, found.repeats)
            text += f", or with {override(REPEATED, counts)} if its last cells repeat its first"
        self._refuse(f"{text}.", output.box)

    def _check_integrals(self, track: _Track, before: Integrals | None, output: Evidence) -> None:
        now = output.integrals
        if before is None or now is None or before.projection.shape != now.projection.shape:
            return
        weights, means, squares = now.moments.T
        drift = means - before.moments[:, 1]
        change = np.linalg.norm(now.projection - before.projection, axis=1)
        least = np.maximum(CHANGED * change, 4 * ROUNDING * np.sqrt(squares))
        counts = (weights == before.moments[:, 0]) & (abs(drift) > least)  # the same cells
        track.drift = track.drift + np.where(counts, drift, 0)
        track.spread = np.fmax(track.spread, np.sqrt(np.maximum(squares - means**2, 0)))
        for row in np.flatnonzero(abs(track.drift) > HARMFUL * track.spread).tolist():
            channel = self._assumed.conserved[row]
            others = [other for other in self._assumed.conserved if other != channel]
            remedy = override(CONSERVED, others)
            if self._assumed.cell_sizes and not others:
                remedy += " learners.model.cell_sizes=[]"
            self._refuse(
                f"{CONSERVED}: the data does not keep the integral of channel {channel}. Its mean "
                f"has changed by {np.asarray(track.drift)[row]:.2g} {self._where}. Train or resume "
                f"with {remedy}.",
                output.box,
            )

    def _refuse(self, text: str, box: Box) -> NoReturn:
        is_of_part = is_part(box) and not self._assumed.of_domain
        raise ConfigError(text + OF_PARTS if is_of_part else text)


def override(key: str, values: Sequence[int]) -> str:
    """Return the override that gives a key a list of numbers or flags."""
    return f"{key}=[{','.join(map(str, values)).lower()}]"


def _with(values: Sequence[int], index: int, value: int) -> list[int]:
    return [*values[:index], value, *values[index + 1 :]]

"""Hold a config's `Assumptions` against the stream, and end the run if the data contradicts one.

Outputs that are dropped for their values count for nothing, and nor does the change across a gap
or a restart.

If a run trains on only some parts of each output, the readers *examine* the other parts of a few
outputs too, one part at a time. That suffices, because a drift adds up and a wall stays.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, NoReturn

import numpy as np

from workflow.data.abilities.patches import is_part
from workflow.data.types import Array, Box, Member
from workflow.data.windows import Instant, TimeWindows
from workflow.data.windows.period import own_iteration
from workflow.errors import ConfigError
from workflow.ingest.assumptions import Assumptions, Discontinuity, Evidence
from workflow.ingest.cell_check import CellCheck, CellEvidence
from workflow.scoring.domain import Drift, axis_name, roundings_in

PERIODIC = "learners.model.network.periodic"
CONSERVED = "learners.model.conserved"
REPEATED = "learners.model.repeated"
OF_PARTS = (
    " A tile or one rank's box is neither periodic nor closed. Join them with Assemble, or put a "
    "Patch into replay.augment."
)
EDGE_OUTPUTS = 4  # with a discontinuity at the edge, which show a wall
UNCOPIED_OUTPUTS = 2  # a solver may not have filled the ghost cells of its initial state
FIRST_EXAMINED = (1, 4)  # ordinals, for a short simulation
SHORTEST_GAP, LONGEST_GAP = 8, 32  # outputs from one that is examined to the next
ATTEMPTS = 5  # the first whole outputs of a domain, two of which must allow all checks
DOMAIN = -1  # takes the place of a box's index for the parts that are joined


class Output(NamedTuple):
    """One that has passed the time windows.

    Attributes:
        accepted: The boxes that the windows have taken.
        rejected: Those that they have dropped for their values.
        is_whole: Whether the readers were asked for all its boxes.
    """

    stream: str
    iteration: int
    time_s: float
    member: Member | None
    evidence: Sequence[Evidence]
    accepted: Collection[int]
    rejected: Collection[int]
    is_whole: bool

    @property
    def at(self) -> Instant:
        """Its place in its simulation's own time."""
        iteration = self.iteration if self.member is None else own_iteration(self.member)
        return Instant(int(iteration), float(self.time_s) if math.isfinite(self.time_s) else 0.0)


class Track(NamedTuple):
    """What is remembered of one box or domain of one simulation.

    Attributes:
        stream: That of its latest output, or "" if the next one cannot continue it.
        at: That output.
        roundings: See `Drift.is_harmful`.
        drifts: By conserved channel.
        edges: The latest discontinuity at the edge of each axis that has one.
        uncopied: The outputs whose repeated cells were no copies, by axis.
    """

    stream: str
    at: Instant
    roundings: float
    drifts: Mapping[int, Drift]
    edges: Mapping[int, Discontinuity]
    uncopied: Counter[int]


class _Series(NamedTuple):
    """Consecutive outputs of a box: what the first one has shown, and where the latest is."""

    first: CellEvidence
    stream: str
    at: Instant


Tracks = Mapping[tuple[int, int], Track]  # by member and box


class AssumptionCheck:
    """Takes the evidence of all outputs in stream order.

    Args:
        assumptions: Those of the config.
        windows: The run's time windows.
        outputs: Those of one simulation, if their number is known.

    Attributes:
        tracks: Each output replaces them, so a reference is a snapshot.
    """

    def __init__(
        self, assumptions: Assumptions, windows: TimeWindows, outputs: int | None = None
    ) -> None:
        self._assumed = assumptions
        self._windows = windows
        self._outputs = outputs
        self.tracks: Tracks = {}
        self._at_edge = Counter[int]()  # outputs with a lasting discontinuity there, by axis
        self._inside = Counter[int]()  # and those with one elsewhere, such as a shock
        self._since_gap = 2 * LONGEST_GAP  # outputs
        self._attempts: list[bool] = []
        self._cells = CellCheck(assumptions.cells)
        self._series: dict[tuple[int, int], _Series] = {}  # by member and box
        self._where = ""

    def examines(self, box: Box, ordinal: int, member: Member | None) -> bool:
        """Return whether all parts of an output are needed, given any one of them."""
        if not self._assumed.joins(box):
            return False
        track = self.tracks.get((member.index if member else -1, DOMAIN))
        is_suspect = track is not None and bool(track.edges)
        # Where outputs are missing, only consecutive ones may be comparable.
        completes_pair = self._since_gap < 2 * LONGEST_GAP and _is_due(ordinal - 1)
        return _is_due(ordinal) or ordinal + 1 == self._outputs or is_suspect or completes_pair

    def add(self, output: Output) -> None:
        """Judge an output.

        Raises:
            ConfigError: The data contradicts an assumption, or does not allow its check.
        """
        member, tracks = output.member, dict(self.tracks)
        self._where = f"at iteration {output.iteration}"
        if member is not None:
            self._where = f"at iteration {member.iteration} of member {member.index}"
            running = {member.index, *(member.running or ())}
            tracks = {key: track for key, track in tracks.items() if key[0] in running}
            self._series = {key: own for key, own in self._series.items() if key[0] in running}
        self._check_cells(output)
        self._check_static()
        for box, evidence in self._usable_evidence(output).items():
            key = member.index if member else -1, box
            track = self._continued(tracks.get(key), output)
            tracks[key] = track._replace(
                uncopied=self._check_repeats(track, evidence),
                edges=self._check_edges(track, evidence),
                drifts=self._check_integrals(track, evidence),
            )
        self.tracks = tracks

    def forget_simulation(self) -> None:
        """Compare no later output with an earlier one."""
        self.tracks = {key: track._replace(stream="") for key, track in self.tracks.items()}
        self._series.clear()

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Restore the result of `state_of`."""
        tracks = {}
        for text in state.values():
            for member, box, stream, at, roundings, listed in json.loads(text.tobytes()):
                drifts = {channel: Drift(*values) for channel, values in listed}
                tracks[member, box] = Track(stream, Instant(*at), roundings, drifts, {}, Counter())
        self.tracks = tracks

    def _check_cells(self, output: Output) -> None:
        for evidence in output.evidence:
            box, found = evidence.box.index, evidence.cells
            if found is None or box in output.rejected or not output.accepted:
                continue
            key = output.member.index if output.member else -1, box
            series, first = self._series.get(key), None
            if series and (output.member or series.stream == output.stream):
                follows = self._windows.step.matches(output.at.since(series.at))
                first = series.first if follows and series.first.cells == found.cells else None
            self._cells.check(found, first, self._where)
            self._series[key] = _Series(first or found, output.stream, output.at)

    def _usable_evidence(self, output: Output) -> Mapping[int, Evidence]:
        """Return that of each box, or that of their domain."""
        by_box = dict(sorted({one.box.index: one for one in output.evidence}.items()))
        parts = [one for one in by_box.values() if self._assumed.joins(one.box)]
        if not parts:
            return {box: one for box, one in by_box.items() if box in output.accepted}
        if output.rejected or not output.accepted:
            return {}
        domain = self._assumed.joined(parts)
        if output.is_whole and len(self._attempts) < ATTEMPTS:
            self._require_checks(domain)
        return {DOMAIN: domain}

    def _require_checks(self, domain: Evidence) -> None:
        lacks_sums = bool(self._assumed.conserved) and domain.sums is None
        lacks_lines = len(domain.discontinuities) < len(self._assumed.wrapped_axes(domain.axes))
        self._attempts.append(not (lacks_sums or lacks_lines))
        if self._attempts.count(False) == ATTEMPTS - 1 and not self._attempts[-1]:
            raise ConfigError(
                f"{CONSERVED if lacks_sums else PERIODIC} cannot be checked, because the predicted "
                "fields of the boxes that were read do not add up to the domain. Put Assemble "
                "first in place of source.tiles and transforms.boxes_per_actor, or remove the "
                "setting."
            )

    def _continued(self, track: Track | None, output: Output) -> Track:
        """Move a track to an output."""
        if track is None:
            return Track(output.stream, output.at, 1, {}, {}, Counter())
        step, drifts, interval = self._windows.step, track.drifts, output.at.since(track.at)
        is_same_simulation = output.member is not None or track.stream == output.stream
        self._since_gap += 1
        if not (track.stream and is_same_simulation and step.matches(interval)):
            drifts = {channel: drift.interrupted() for channel, drift in drifts.items()}
            if drifts and step.known:
                self._since_gap = 0
        roundings = track.roundings + roundings_in(interval.iteration)
        return track._replace(
            stream=output.stream, at=output.at, roundings=roundings, drifts=drifts
        )

    def _check_static(self) -> None:
        for record in {*self._assumed.static} & {*self._windows.description.varying}:
            raise ConfigError(
                f"source.layout: '{record}' is declared static, but has changed {self._where}. "
                "Remove its 'static'. To predict it, also move it from NextStep's 'given' to its "
                "'records', as `billow init --from` does for data in which it changes."
            )

    def _check_repeats(self, track: Track, output: Evidence) -> Counter[int]:
        uncopied = track.uncopied + Counter(output.uncopied)
        for axis in output.uncopied:
            if uncopied[axis] >= UNCOPIED_OUTPUTS:
                repeated = self._assumed.repeated
                name = axis_name(axis, len(repeated), output.box.axes)
                self._refuse(
                    f"{REPEATED}: the last {repeated[axis]} cell(s) along {name} are no copies of "
                    f"the first ones {self._where}. Train with "
                    f"{override(REPEATED, _with(repeated, axis, 0))}.",
                    output.box,
                )
        return uncopied

    def _check_edges(self, track: Track, output: Evidence) -> dict[int, Discontinuity]:
        """A shock may pass the edge of a periodic axis, and a jump in the initial state heals."""
        edges = dict(track.edges)
        for axis, found in output.discontinuities.items():
            earlier = edges.pop(axis, None)
            if found is None:
                continue
            if not found.at_edge:
                self._inside[axis] += 1
                continue
            edges[axis] = found
            if earlier and found.dominance > 0.999 * earlier.dominance:
                self._at_edge[axis] += 1
                if self._at_edge[axis] >= EDGE_OUTPUTS + self._inside[axis]:
                    self._refuse_axis(axis, found, output)
        return edges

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

    def _check_integrals(self, track: Track, output: Evidence) -> Mapping[int, Drift]:
        if output.sums is None:
            return track.drifts
        drifts = {}
        for channel, sums in zip(self._assumed.conserved, output.sums, strict=True):
            drift = drifts[channel] = track.drifts.get(channel, Drift()).after(sums)
            if not drift.is_harmful(track.roundings):
                continue
            others = [other for other in self._assumed.conserved if other != channel]
            remedy = override(CONSERVED, others)
            if self._assumed.cell_sizes and not others:
                remedy += " learners.model.cell_sizes=[]"
            self._refuse(
                f"{CONSERVED}: the data does not keep the integral of channel {channel}. Its mean "
                f"has changed by {drift.total:.2g} {self._where}. Train or resume with {remedy}.",
                output.box,
            )
        return drifts

    def _refuse(self, text: str, box: Box) -> NoReturn:
        is_of_part = is_part(box) and not self._assumed.of_domain
        raise ConfigError(text + OF_PARTS if is_of_part else text)


def state_of(tracks: Tracks) -> dict[str, Array]:
    """Return the drifts for a checkpoint, if there are any. A wall shows again without them."""
    listed = [(*key, *one[:3], [*one.drifts.items()]) for key, one in tracks.items() if one.drifts]
    return {"drifts": np.frombuffer(json.dumps(listed).encode(), np.uint8)} if listed else {}


def _is_due(ordinal: int) -> bool:
    """The gap is a power of two, and grows to about an eighth of the outputs so far."""
    gap = min(max(SHORTEST_GAP, 2 ** ordinal.bit_length() // 16), LONGEST_GAP)
    return ordinal in FIRST_EXAMINED or not ordinal % gap


def override(key: str, values: Sequence[int]) -> str:
    """Return the override that gives a key a list of numbers or flags."""
    return f"{key}=[{','.join(map(str, values)).lower()}]"


def _with(values: Sequence[int], index: int, value: int) -> list[int]:
    return [*values[:index], value, *values[index + 1 :]]

"""Time windows: the latest outputs of each member and box, as long as they are one step apart."""

from __future__ import annotations

import copy
import json
import logging
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from workflow.data.arrays import stored
from workflow.data.contract import DataContract
from workflow.data.fill_values import MIN_FILL
from workflow.data.types import Array, DropKind, Dropped, FieldSummary, Frame, Member
from workflow.data.windows.division import (
    Findings,
    GivenField,
    Outline,
    Output,
    Place,
    Tracks,
)
from workflow.data.windows.forcing import over_step
from workflow.data.windows.growth import GrowthMonitor
from workflow.data.windows.period import Instant, ModelStep, instant_of
from workflow.data.windows.steps import POSITIONS
from workflow.errors import CheckpointError, ConfigError
from workflow.migrations.time_windows import current_time_windows, is_same_corner

log = logging.getLogger(__name__)

# 2 adds the description, given fields, parameters and amplitudes, 3 the corners of meshes, and 4
# their positions.
FORMAT = 4
STACKED = "window:"  # starts the arrays of a frame that was stacked for its window
NOW = f"{STACKED}now"  # its predicted fields
GIVEN = f"{STACKED}given"  # followed by "/<record>"
NO_WINDOW = "no time window"
# Stored ledgers and journals identify the next two by their text, which must therefore stay.
FILLING = f"{NO_WINDOW}: too few consecutive outputs precede it"
HELD_OUT = f"{NO_WINDOW}: its input is held out"
NO_STEP = (
    f"{NO_WINDOW}: no interval between outputs has repeated yet (for irregular outputs, set "
    "NextStep's 'period', 'interval_s' or 'tolerance')"
)
LAND = "the box has no valid cell"
MOVED = "the box has changed its place or size"
GAP = (
    "it does not follow the previous output at the model's interval; if no output is missing, set "
    "NextStep's 'period', 'interval_s' or 'tolerance'"
)
OTHER_MESH = (
    "the connectivity of the mesh has changed; if its nodes were only renumbered, give the "
    "layout their global numbers as 'id'"
)
MESH = -1  # begins the corner of a mesh
MASKED = "Cells that are NaN or declared as missing are masked in statistics, loss and metrics."
KEEP = "to keep such values, put {use: transforms.fields:Mask, detect: false} first"
NAME_FILL = "Put {use: transforms.fields:Mask, fill_value: ...} first, with the stored value"


class TimeWindows:
    """Collects windows of outputs, `stride` outputs apart, for each member and box.

    Args:
        length: Outputs in a training window.
        validation_length: Outputs in a held-out window; by default `length`.
        history: How many of them are only inputs; by default all but one.
        given: Records that are not predicted. One that has never changed is kept for the outputs
            that lack it.
        step: Decides which outputs are consecutive.
        prescribed_mesh: Whether the motion of a mesh is known. If not, outputs keep its positions.

    Attributes:
        held_out: Whether the frames now being added are for validation. Such frames appear only in
            windows that end with one.
        description: The parameters, what varies and what is masked: so far, or in the training.
        growth: Rejects outputs that blew up, unless it is None.
        no_masks: Why frames with invalid cells cannot be used, or "".
        stride: For a trained model, it follows the interval between the outputs.
        model_step: That of a trained model, which is `stride` intervals.
        other_step: An interval that has repeated, while none has divided the model's step.
    """

    def __init__(
        self,
        *,
        length: int,
        stride: int = 1,
        validation_length: int | None = None,
        history: int | None = None,
        given: Sequence[str] = (),
        step: ModelStep = ModelStep(),  # noqa: B008
        prescribed_mesh: bool = False,
    ) -> None:
        self.length = length
        self.validation_length = validation_length or length
        self.history = length - 1 if history is None else history
        self.stride = self._trained_stride = stride
        self.step = step
        self.prescribed_mesh = prescribed_mesh
        self._given = tuple(given)
        self.held_out = False
        self.no_masks = ""
        self.description = DataContract()
        self.growth: GrowthMonitor | None = GrowthMonitor()
        self.other_step: Instant | None = None
        self._stream = ""
        self.model_step: Instant | None = None
        self._matched = False
        self._refused: Instant | None = None  # the first interval that the settings ruled out
        self._tracks: dict[Place, tuple[Output, ...]] = {}
        self._kept: dict[tuple[int, int, str], GivenField] = {}  # by place and record
        self._ranges: dict[str, tuple[float, float]] = {}  # of each component's accepted values
        self._delivered = False  # whether any window was returned
        self._warned: set[str] = set()  # shared with snapshots

    @property
    def span(self) -> int:
        """The outputs that precede the last one of a training window."""
        return (self.length - 1) * self.stride

    @property
    def extremes(self) -> Mapping[str, tuple[float, float]]:
        """The lowest and highest accepted value of each component."""
        return self._ranges

    def contract(self) -> DataContract:
        """Return what the windows have learned of the source."""
        return replace(self.description, step=self.step.known, stride=self.stride)

    def expect(self, contract: DataContract) -> None:
        """Take the time step and the description of a trained model, as far as it has them."""
        if contract.step:
            iterations, time_s = contract.step
            self.step = self.step.fixed(Instant(iterations, time_s))
            self.model_step = Instant(self.stride * iterations, self.stride * time_s)
        self.description = contract

    def adopt(self, interval: Instant, frame: Frame) -> bool:
        """Change to another interval if it divides a trained model's step. Return whether so."""
        step = self.step.fixed(interval)
        is_new = interval.iteration > 0 and not self.step.matches(interval)
        if self.model_step is None or not is_new or not (stride := step.count(self.model_step)):
            return False
        if any(not self._is_given(path) for path, unit in frame.units.items() if unit.summed):
            return False  # a sum over another interval is another quantity
        self.step = step
        self.stride = stride
        self._tracks = {place: track[-1:] for place, track in self._tracks.items()}
        return True

    def _is_given(self, path: str) -> bool:
        return any(_is_of(path, record) for record in self._given)

    def step_mismatch(self, found: Instant | None = None) -> str:
        """Return the error message for an interval, by default `other_step`."""
        known = self.model_step
        found = found or self.other_step
        assert known is not None
        assert found is not None
        return (
            f"The model advances {known.time_s:g} s and {known.iteration} iterations in a step, "
            f"but these outputs are {found.time_s:g} s and {found.iteration} iterations apart. "
            "Write them at an interval that divides the step, or for a predicted sum over time at "
            "that of the training."
        )

    def add(
        self, frame: Frame, values: Array | None, given: Mapping[str, Array] | None = None
    ) -> list[Output] | Dropped:
        """Return the window that ends with a frame, oldest first, or why there is none.

        Args:
            frame: The frame, with its `summaries`.
            values: Its predicted fields; None if it has only given ones.
            given: The given fields that it has, by record.

        Raises:
            ConfigError: Earlier windows contain a fill value that only this frame reveals.
        """
        given = given or {}
        place = self._enter(frame)
        if frame.follows_restart:
            self._interrupt(place)
        now = self._output(frame, place, np.empty(0))
        if place not in self._tracks:  # keeps the parameters, even if this output is not used
            self._tracks[place] = (now._replace(corner=[]),)
        reason = self._unconfirmed_fill(frame, place, given) or self._refusal(frame, place)
        if reason:
            self._interrupt(place)
            invalid = self.no_masks and any(field.invalid for field in frame.summaries.values())
            return _dropped(frame, reason, "non_finite" if invalid else "defect")
        fields = [self._given_at(frame, place, name, given.get(name)) for name in self._given]
        if values is None:
            return _dropped(frame, f"{NO_WINDOW}: it has only given fields")
        predicted = [path for path in frame.summaries if not self._is_given(path)]
        if lacks_valid_cells(frame, predicted):
            self._interrupt(place)
            return _dropped(frame, LAND, "land")
        arrays = []
        for field in fields:
            if isinstance(field, str):
                self._interrupt(place)
                return _dropped(frame, field, "defect")
            arrays.append(field)
        positions = frame.arrays.get(POSITIONS) if self.history else None
        if positions is not None and not self.prescribed_mesh:
            now = now._replace(positions=positions)
        return self._window(place, now._replace(values=values, given=tuple(arrays)), frame)

    def _window(self, place: Place, now: Output, frame: Frame) -> list[Output] | Dropped:
        """Append an output to its track. Return the window that it ends, or why there is none."""
        track, reason = self._continued(place, now, frame)
        longest = max(self.length, self.validation_length)
        kept = now
        if longest <= self.history + 1 and self.stride == 1:  # only a target's are used
            kept = kept._replace(given=())
        if longest <= 1:  # no later window contains it
            kept = kept._replace(values=np.empty(0))
        capacity = max(1, (longest - 1) * self.stride)
        self._tracks[place] = (*track, kept)[-capacity:]

        length = self.validation_length if now.held_out else self.length
        span = (length - 1) * self.stride  # outputs before this one
        if len(track) < span:
            return _dropped(frame, reason, "defect" if reason in (GAP, MOVED) else "no_window")
        outputs = [*track[len(track) - span :], now]
        window = outputs[:: self.stride]
        if not now.held_out and any(output.held_out for output in window):
            return _dropped(frame, HELD_OUT)
        if self.history and max(self.stride, self._trained_stride) > 1:
            for i in range(self.history, length):
                step = self._over_step(outputs[(i - 1) * self.stride + 1 :][: self.stride], frame)
                if step is None:
                    return _dropped(frame, FILLING)
                window[i] = step
        self._delivered = True
        return window

    def _over_step(self, outputs: Sequence[Output], frame: Frame) -> Output | None:
        """Return the last output of a step, with the forcing of all; None if any is lost."""
        if any(len(output.given) < len(self._given) for output in outputs):
            return None
        summed = [path for path, unit in frame.units.items() if unit.summed]
        factors: list[float | None] = []
        for record in self._given:
            is_summed = any(_is_of(path, record) for path in summed)
            factor = self.stride / self._trained_stride if is_summed else 1.0
            factors.append(factor if factor != 1 or record in self.description.varying else None)
        return over_step(outputs, factors)

    def _unconfirmed_fill(self, frame: Frame, place: Place, given: Mapping[str, Array]) -> str:
        """Return why a frame is unusable if it may hold an unmasked fill value, or else ""."""
        fills = self._unmasked_fills(frame) if self.growth else {}
        if not fills:
            return ""
        for record, field in given.items():  # a static field may never be written again
            if not any(_is_of(path, record) for path in fills):
                self._given_at(frame, place, record, field)
        path, fill = min(fills.items())
        return f"'{path}' is too uniform to confirm the fill value {fill:g}. {NAME_FILL}"

    def _enter(self, frame: Frame) -> Place:
        """Return a frame's place, and forget the simulations that have ended."""
        member = frame.member
        if member is None:
            if frame.stream != self._stream:  # a restarted simulation need not continue the old one
                self._stream = frame.stream
                self._tracks = {}
            return -1, frame.box.index
        if member.running is not None:
            alive = {member.index, *member.running}
            for place in [place for place in self._tracks if place[0] not in alive]:
                last = self._tracks.pop(place)[-1]
                if last.number == 1 and last.interval:  # no interval of its could repeat
                    self.step = self.step.assuming(last.interval)
            self._kept = {key: kept for key, kept in self._kept.items() if key[0] in alive}
            if self.growth:
                self.growth.running = alive
        return member.index, frame.box.index

    def forget_outputs(self) -> None:
        """Continue no window from the outputs so far."""
        self._tracks = {}
        self._stream = ""  # which also ends the tracks that were removed

    def forget_simulation(self) -> None:
        """Continue no window, and give later outputs none of the static fields so far."""
        self.forget_outputs()
        self._kept = {}

    def end_tracks(self, member: Member | None) -> None:
        """Release a simulation's outputs, but keep its parameters and static fields."""
        index = -1 if member is None else member.index
        for place, track in self._tracks.items():
            if place[0] == index and track[-1].corner:
                self._tracks[place] = (track[-1]._replace(values=np.empty(0), given=()),)
                self._interrupt(place)

    def _interrupt(self, place: Place) -> None:
        """Keep later windows from spanning a rejected frame, even if no step is known yet."""
        if track := self._tracks.get(place):
            self._tracks[place] = (track[-1]._replace(corner=[], interval=None),)

    def _refusal(self, frame: Frame, place: Place) -> str:
        """Describe a frame's fields, and return why they cannot be used, or ""."""
        who = "the simulation" if frame.member is None else f"member {frame.member.index}"
        faults = []
        for path, field in frame.summaries.items():
            if field.invalid and self.no_masks:
                return f"non-finite or invalid cells in '{path}', and {self.no_masks}"
            if self.growth and not (field.trusted or math.isnan(field.low)):
                fault = self.growth.fault(place[0], frame.iteration, path, field)
                if fault:
                    faults.append(f"{who} is unstable: '{path}' {fault}; {KEEP}")
        if faults:
            return faults[0]
        for path, field in frame.summaries.items():
            if not math.isnan(field.low):
                low, high = self._ranges.get(path, (field.low, field.high))
                self._ranges[path] = min(low, field.low), max(high, field.high)
            if field.invalid:
                self._warn_invalid(frame, who, path, field)
        if not self.description.components:  # only that of a trained model has them
            self._describe(frame)
        return ""

    def _describe(self, frame: Frame) -> None:
        fields = frame.summaries.values()
        masked = any(field.invalid for field in fields)
        if masked or frame.parameters.keys() - set(self.description.parameters):
            fills = tuple(value for field in fields for value in field.fill_values)
            new = DataContract(parameters=(*frame.parameters,), masked=masked, fill_values=fills)
            self.description = self.description.including(new)

    def _unmasked_fills(self, frame: Frame) -> dict[str, float]:
        """Return the known fill values that fields are too uniform to reveal, as one at rest is.

        Earlier outputs that have a fill value which only this frame reveals are discarded.
        """
        fields = {path: field for path, field in frame.summaries.items() if not field.trusted}
        found = [fill for field in fields.values() for fill in field.fill_values]
        for path, ends in self._ranges.items():
            fill = _fill_among(ends, found)
            if not fill:
                continue
            if self._delivered or self._is_given(path):
                raise ConfigError(
                    f"{fill:g} is a fill value at time {frame.time_s:g}, but earlier outputs of "
                    f"'{path}' were used with it as data. {NAME_FILL}, and start again; {KEEP}."
                )
            for place in self._tracks:
                self._interrupt(place)
            self._ranges = {}
            self.growth = GrowthMonitor()
            break
        known = self.description.fill_values
        fills = {path: _fill_among((f.low, f.high), known) for path, f in fields.items()}
        return {path: fill for path, fill in fills.items() if fill}

    def _warn_invalid(self, frame: Frame, who: str, path: str, field: FieldSummary) -> None:
        """Name each cause once, whichever fields it is in."""
        causes = {f"{value:g}": f"the fill value {value:g}" for value in field.fill_values}
        if field.outlier:
            causes["outliers"] = f"outliers up to {field.outlier:.3g}"
        if field.trusted or not causes:
            self._warn("masked", MASKED)
            return
        for topic, cause in causes.items():
            self._warn(
                f"invalid {topic}",
                f"'{path}' of {who} has {field.invalid} invalid cell(s) in box {frame.box.index} "
                f"at time {frame.time_s:g}: {cause}. Such cells of any field are masked in "
                f"statistics, loss and metrics; {KEEP}.",
            )

    def _given_at(
        self, frame: Frame, place: Place, record: str, values: Array | None
    ) -> Array | str:
        """Keep a given field's `values`, if any. Return it at the frame's time, or why not."""
        key = (*place, record)
        corner = _corner(frame)
        kept = self._kept.get(key)
        if kept and not is_same_corner(kept.corner, corner):  # the box has moved
            kept = None
        if values is None:
            if kept is None or not stored.is_intact([kept.values]):
                return f"missing: {record}"
            if record in self.description.varying:
                return f"missing: {record}, which changes with time"
            self._kept[key] = kept._replace(reused=True)
            return kept.values
        sums = [s.checksum for p, s in frame.summaries.items() if _is_of(p, record)]
        if kept and kept.checksums == sums and stored.is_intact([kept.values]):
            return kept.values  # so that samples share it
        if kept and kept.checksums != sums and kept.stream == frame.stream:
            self.description = self.description.including(DataContract(varying=(record,)))
            if kept.reused:
                raise ConfigError(
                    f"'{record}' has changed at time {frame.time_s:g}, but earlier outputs that "
                    "lacked it were used with its first value. Write it with every output."
                )
        self._kept[key] = GivenField(frame.stream, corner, sums, False, values)
        return values

    def _output(self, frame: Frame, place: Place, values: Array) -> Output:
        """Place a frame in its simulation's own time, with the parameters that it omits."""
        at = instant_of(frame)
        number = -1 if frame.member is None else frame.member.step
        parameters = dict(frame.parameters)
        interval = None
        track = self._tracks.get(place)
        if track:
            last = track[-1]
            interval = at.since(last.at)
            for name, value in last.parameters.items():
                constant = name not in self.description.varying
                if constant and parameters.setdefault(name, value) != value:
                    self.description = self.description.including(DataContract(varying=(name,)))
        return Output(at, _corner(frame), self.held_out, number, parameters, interval, values)

    def _continued(self, place: Place, now: Output, frame: Frame) -> tuple[tuple[Output, ...], str]:
        """Return the earlier outputs that `now` continues, and the reason if they are too few."""
        track = self._tracks.get(place, ())
        if not track or now.interval is None or not self.history:
            return (), FILLING
        last = track[-1]
        before = self.step.known
        if not last.corner or now.number not in (-1, last.number + 1):
            return (), FILLING
        # An output with only arrays beside the grid has a box without axes.
        has_moved = not is_same_corner(last.corner, now.corner) and any(last.corner + now.corner)
        if has_moved and now.corner[0] == MESH:
            self._warn("mesh", f"A time window ends at time {now.at.time_s:g}: {OTHER_MESH}.")
            return (), f"{NO_WINDOW}: {OTHER_MESH}"
        if has_moved or last.values.shape != now.values.shape:
            return (), MOVED
        has_repeated = self.step.same(now.interval, last.interval)
        is_finer = has_repeated and before is not None and now.interval < before
        if (is_finer or not self._delivered) and self.adopt(now.interval, frame):
            before, track = self.step.known, track[-1:]
        self.step = self.step.after(now.interval, last.interval, frame.dt_s)
        if before is not None and before != self.step.known:
            if self._delivered:
                raise ConfigError(
                    f"Outputs are {self.step.known} apart, but the first time windows were trained "
                    f"on with an interval of {before}. Set NextStep's 'period' or 'interval_s' to "
                    "the interval that the model is to learn, and start again."
                )
            self._tracks = {key: outputs[-1:] for key, outputs in self._tracks.items()}
            track = track[-1:]
        if self.step.matches(now.interval):
            self._matched = True
            self.other_step = None
            return track, FILLING
        if self.step.known and self.step.same(now.interval, last.interval):
            self.other_step = None if self._matched else now.interval
            outputs = "Outputs" if place[0] < 0 else f"Outputs of member {place[0]}"
            self._warn(
                "interval",
                f"{outputs} that are {now.interval} apart are left out, because the model's "
                f"interval is {self.step.known}.",
            )
        return (), GAP if self.step.known else self._why_no_step(now.interval)

    def _why_no_step(self, interval: Instant) -> str:
        """Name only the first interval that was refused, as each text is a reason in the ledger."""
        if not (self.step.period or self.step.interval_s):
            return NO_STEP
        self._refused = self._refused or interval
        asked = {"period": self.step.period, "interval_s": self.step.interval_s}
        settings = " and ".join(f"{key}: {value:g}" for key, value in asked.items() if value)
        return (
            f"{NO_WINDOW}: NextStep has {settings}, but the outputs are {self._refused} apart; "
            "correct or remove that setting"
        )

    def _warn(self, topic: str, message: str) -> None:
        if topic not in self._warned:
            self._warned.add(topic)
            log.warning("%s", message)

    # ------------------------------------------------------------ division by box

    def admit(self, outline: Outline) -> bool:
        """Check all frames of an iteration at once, if none of them depends on another box.

        Returns:
            True if the shared state is now what it would be after `add` for each frame. They then
            go to windows that `follow` these. Otherwise nothing has changed.
        """
        first, widest, *others = outline.frames()
        is_new_stream = first.member is None and first.stream != self._stream
        if is_new_stream or (self.history and not self.step.confirmed):
            return False
        fields = (field for frame in (first, *others) for field in frame.summaries.values())
        fills = [*self.description.fill_values, *(v for f in fields for v in f.fill_values)]
        ends = [*outline.large_ends, *(end for ends in self._ranges.values() for end in ends)]
        if _fill_among(ends, fills):
            return False
        trial = self.snapshot()
        place = trial._enter(first)
        if trial._refusal(first, place):
            return False
        at_rest = trial._at_rest(place)  # the first box in which such a field moves sets its scale
        if trial._refusal(widest, place) or trial._at_rest(place) != at_rest:
            return False
        if any(trial._refusal(frame, place) for frame in others):
            return False
        vars(self).update(vars(trial))
        return True

    def _at_rest(self, place: Place) -> set[str]:
        return self.growth.at_rest(place[0]) if self.growth else set()

    def follow(self, shared: TimeWindows, tracks: Tracks) -> None:
        """Continue some tracks of other windows, with frames that those have admitted."""
        vars(self).update(vars(shared.snapshot()))
        self._warned = set(self._warned)
        self.growth = None
        self.add_tracks(tracks)

    def tracks(self) -> Tracks:
        """Return a copy of the tracks that shares their arrays."""
        varying = self.description.varying
        findings = Findings(varying, self._delivered, self.step.known, frozenset(self._warned))
        return Tracks(dict(self._tracks), dict(self._kept), findings)

    def remove_tracks(self) -> Tracks:
        """Return the tracks, and keep only the shared state."""
        tracks = self.tracks()
        self._tracks = {}
        self._kept = {}
        return tracks

    def add_tracks(self, tracks: Tracks) -> None:
        """Take over the tracks of further boxes."""
        self._tracks.update(tracks.outputs)
        self._kept.update(tracks.given)
        self.add_findings(tracks.findings)

    def add_findings(self, findings: Findings) -> None:
        """Learn what removed tracks have found."""
        if findings.varying != self.description.varying:
            self.description = self.description.including(DataContract(varying=findings.varying))
        if findings.step:
            self.step = self.step.assuming(findings.step)
        self._delivered |= findings.delivered
        self._warned |= findings.warned

    # ------------------------------------------------------------ checkpoints

    def snapshot(self) -> TimeWindows:
        """Return an independent copy that shares the arrays."""
        other = copy.copy(self)
        other._tracks = dict(self._tracks)
        other._kept = dict(self._kept)
        other.growth = self.growth and self.growth.copy()
        other._ranges = dict(self._ranges)
        return other

    def state(self) -> dict[str, Array]:
        """Return "about" (JSON bytes) and the arrays, without those that were lost.

        They are "data/<track>/<output>/<key of `Output.arrays`>" and "given/<index>".
        """
        tracks = {
            place: track
            for place, track in self._tracks.items()
            if stored.is_intact(a for output in track for a in output.arrays().values())
        }
        kept = {key: field for key, field in self._kept.items() if stored.is_intact([field.values])}
        about = {
            "format": FORMAT,
            "stream": self._stream,
            "inferred": {"period": self.step.known, "confirmed": self.step.confirmed},
            "source": self.description.history_facts(),
            "growth": self.growth.state() if self.growth else [],
            "ranges": self._ranges,
            "delivered": self._delivered,
            "tracks": [(key, [(*o[:6], len(o.given)) for o in t]) for key, t in tracks.items()],
            "given": [(key, field[:4]) for key, field in kept.items()],
        }
        return {
            "about": np.frombuffer(json.dumps(about, default=float).encode(), np.uint8),
            **{f"given/{i}": field.values for i, field in enumerate(kept.values())},
            **{
                f"data/{i}/{j}/{k}": array
                for i, track in enumerate(tracks.values())
                for j, output in enumerate(track)
                for k, array in output.arrays().items()
            },
        }

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Restore a saved state; raise CheckpointError if it is corrupt or of a later format."""
        if not state and not self.history:
            return
        try:
            about = json.loads(np.asarray(state["about"]).tobytes())
            if about["format"] not in range(1, FORMAT + 1):
                raise ValueError(f"format {about['format']} needs a later version of Billow")
            about, state = current_time_windows(about, state)
            self._stream = about["stream"]
            inferred = about["inferred"]
            known = inferred["period"] and Instant(*inferred["period"])
            self.step = replace(self.step, known=known, confirmed=bool(inferred["confirmed"]))
            self.description = DataContract.from_values(about["source"])
            self.growth = GrowthMonitor(about["growth"])
            self._ranges = about["ranges"]
            self._delivered = about["delivered"]
            self._kept = {
                (member, box, record): GivenField._make([*facts, state[f"given/{i}"]])
                for i, ((member, box, record), facts) in enumerate(about["given"])
            }
            self._tracks = {
                (member, box): _read_track(track, state, f"data/{i}")
                for i, ((member, box), track) in enumerate(about["tracks"])
            }
        except (KeyError, ValueError, TypeError) as e:
            raise CheckpointError(f"The checkpoint's time windows cannot be read: {e!r}.") from e
        if not stored.is_intact(state.values()):
            self.load_state(self.state())  # which leaves out what was lost


def lacks_valid_cells(frame: Frame, paths: Iterable[str]) -> bool:
    """Return whether there are such components, and none has a valid cell."""
    lows = [frame.summaries[path].low for path in paths]
    return bool(lows) and all(map(math.isnan, lows))


def _read_track(track: Any, state: Mapping[str, Array], name: str) -> tuple[Output, ...]:
    outputs = []
    for j, (at, corner, held_out, number, parameters, interval, given) in enumerate(track):
        values, *extras = (state[f"{name}/{j}/{k}"] for k in range(1 + given))
        facts = Instant(*at), corner, held_out, number, parameters, interval and Instant(*interval)
        positions = state.get(f"{name}/{j}/{POSITIONS}")
        outputs.append(Output(*facts, values, tuple(extras), positions))
    return tuple(outputs)


def _fill_among(values: Sequence[float], fills: Sequence[float]) -> float:
    """Return a large fill value that is one of the values, or 0."""
    large = (fill for fill in fills if abs(fill) >= MIN_FILL)
    return next((f for f in large for value in values if math.isclose(f, value, rel_tol=1e-7)), 0)


def _is_of(path: str, record: str) -> bool:
    return f"{path}/".startswith(f"{record}/")


def _dropped(frame: Frame, reason: str, kind: DropKind = "no_window") -> Dropped:
    return Dropped(key=frame.key, by="NextStep", reason=reason, kind=kind)


def _corner(frame: Frame) -> list[int]:
    """Return a box's corner within the domain, which may move, or what identifies a mesh."""
    if frame.connectivity:
        return [MESH, frame.connectivity]
    box = frame.box
    first = box.domain.first if box.domain else (0,) * len(box.offset)
    return [int(offset - start) for offset, start in zip(box.offset, first, strict=False)] or [0]

"""Divide time windows by box, without changing their results.

The outputs of a box form its *track*. Everything else is shared by all boxes: the time step, the
growth of each field, its range and its fill values. Most iterations change that in a way that an
`Outline` of their frames determines, and then no track depends on another. See `TimeWindows.admit`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from workflow.data.fill_values import MIN_FILL
from workflow.data.types import Array, Box, FieldSummary, Frame, Member
from workflow.data.windows.period import Instant
from workflow.data.windows.steps import POSITIONS

Place = tuple[int, int]  # the member, or -1, and the box


class Output(NamedTuple):
    """One box of one output. Checkpoints store its fields by position."""

    at: Instant
    corner: list[int]  # of the box; empty if no window may continue from this output
    held_out: bool
    number: int  # its `Member.step`, or -1
    parameters: Mapping[str, float]
    interval: Instant | None  # since the previous output
    values: Array  # the predicted fields, (channels, *grid)
    given: tuple[Array, ...] = ()  # one (channels, *grid) per given record
    positions: Array | None = None  # of a mesh whose motion is not prescribed

    def arrays(self) -> dict[int | str, Array]:
        """Return the values under 0, followed by the given fields, and any "positions"."""
        arrays: dict[int | str, Array] = dict(enumerate((self.values, *self.given)))
        if self.positions is not None:
            arrays[POSITIONS] = self.positions
        return arrays


class GivenField(NamedTuple):
    """The latest values of a given field in one box."""

    stream: str
    corner: list[int]
    checksums: list[int]
    reused: bool  # for an output that lacked it
    values: Array


class Findings(NamedTuple):
    """What tracks have added to the shared state. The order in which they did is irrelevant."""

    varying: tuple[str, ...]
    delivered: bool
    step: Instant | None
    warned: frozenset[str]


class Tracks(NamedTuple):
    """The part of the time windows that belongs to some boxes."""

    outputs: Mapping[Place, tuple[Output, ...]]
    given: Mapping[tuple[int, int, str], GivenField]  # by place and record
    findings: Findings

    def arrays(self) -> list[Array]:
        """Return the values of all outputs and given fields."""
        outputs = (output for track in self.outputs.values() for output in track)
        arrays = [array for output in outputs for array in output.arrays().values()]
        return arrays + [field.values for field in self.given.values()]

    def mapped(self, change: Callable[[Array], Array]) -> Tracks:
        """Return the tracks with a function applied to each of their `arrays`."""

        def changed(output: Output) -> Output:
            return output._replace(
                values=change(output.values),
                given=(*map(change, output.given),),
                positions=None if output.positions is None else change(output.positions),
            )

        return Tracks(
            {place: (*map(changed, track),) for place, track in self.outputs.items()},
            {key: field._replace(values=change(field.values)) for key, field in self.given.items()},
            self.findings,
        )

    def split(self, parts: int) -> list[Tracks]:
        """Divide them by the remainder of the box index."""
        return [
            Tracks(
                {place: track for place, track in self.outputs.items() if place[1] % parts == i},
                {key: field for key, field in self.given.items() if key[1] % parts == i},
                self.findings,
            )
            for i in range(parts)
        ]


class _Example(NamedTuple):
    """What the checks of the fields use of one frame."""

    box: int
    stream: str
    iteration: int
    time_s: float
    member: Member | None
    summaries: Mapping[str, FieldSummary]


class _Contents(NamedTuple):
    """What a frame has, whatever its values."""

    arrays: tuple[str, ...]
    parameters: tuple[str, ...]
    fields: tuple[tuple[str, bool], ...]  # each path, and whether it is trusted


@dataclass
class Outline:
    """A summary of frames of one iteration that all have the same records and parameters.

    Attributes:
        contents: Their names.
        examples: The first frame with each combination of invalid cells, fill values and outliers.
        envelope: For each field, its lowest and its highest value, and whether it oscillates.
        large_ends: The lowest and highest values of single frames that could be fill values.
    """

    contents: _Contents
    examples: Mapping[Hashable, _Example]
    envelope: Sequence[tuple[float, float, bool]]
    large_ends: Sequence[float]

    @staticmethod
    def of(frames: Sequence[Frame]) -> Outline | None:
        """Return the outline of frames, or None if they have none in common."""
        return Outline.join([*map(_outline_of, frames)])

    @staticmethod
    def join(outlines: Sequence[Outline | None]) -> Outline | None:
        """Return the outline of the frames of several, or None if they have none in common."""
        known = [outline for outline in outlines if outline is not None]
        if len(known) < len(outlines) or len({outline.contents for outline in known}) != 1:
            return None
        examples: dict[Hashable, _Example] = {}
        for outline in known:
            for kind, example in outline.examples.items():
                if kind not in examples or example.box < examples[kind].box:
                    examples[kind] = example
        envelope = []
        for of_field in zip(*(outline.envelope for outline in known), strict=True):
            lows, highs, oscillations = zip(*of_field, strict=True)
            envelope.append((_least(lows), -_least(-high for high in highs), any(oscillations)))
        large_ends = [end for outline in known for end in outline.large_ends]
        return Outline(known[0].contents, examples, envelope, large_ends)

    def frames(self) -> list[Frame]:
        """Return frames without arrays: the first, one that spans all values, and the examples."""
        first, *others = sorted(self.examples.values(), key=lambda example: example.box)
        fields = zip(self.contents.fields, self.envelope, strict=True)
        widest = {
            path: FieldSummary(low, high, oscillates=oscillates, trusted=trusted)
            for (path, trusted), (low, high, oscillates) in fields
        }
        return [*map(self._frame, [first, first._replace(summaries=widest), *others])]

    def _frame(self, example: _Example) -> Frame:
        return Frame(
            stream=example.stream,
            iteration=example.iteration,
            time_s=example.time_s,
            dt_s=0.0,
            box=Box(index=example.box, offset=(), extent=()),
            arrays={},
            member=example.member,
            parameters=dict.fromkeys(self.contents.parameters, 0.0),
            summaries=example.summaries,
        )


def _least(values: Iterable[float]) -> float:
    """Return the minimum without NaN, which stands for a box without a valid cell."""
    return min((value for value in values if not math.isnan(value)), default=math.nan)


def _outline_of(frame: Frame) -> Outline | None:
    fields = frame.summaries.values()
    ends = [end for field in fields for end in (field.low, field.high)]
    if any(map(math.isinf, ends)):
        return None
    trusted = tuple((path, field.trusted) for path, field in frame.summaries.items())
    kind = tuple((field.invalid > 0, field.fill_values, bool(field.outlier)) for field in fields)
    example = _Example(
        frame.box.index, frame.stream, frame.iteration, frame.time_s, frame.member, frame.summaries
    )
    return Outline(
        contents=_Contents((*frame.arrays,), (*frame.parameters,), trusted),
        examples={kind: example},
        envelope=[(field.low, field.high, field.oscillates) for field in fields],
        large_ends=[end for end in ends if abs(end) >= 0.5 * MIN_FILL],
    )

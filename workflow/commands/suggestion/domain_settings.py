"""Choose the settings `periodic`, `reach`, `repeated` and `conserved` from the values of a source.

Attributes such as openPMD's `fieldBoundary` are not used, because some codes write wrong ones.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from typing import Any

import numpy as np

from workflow.commands.suggestion.cell_sizes import DECLARED, Weighting, weightings
from workflow.commands.suggestion.channel_settings import ChannelSettings, Step, channel_settings
from workflow.commands.suggestion.examined_outputs import RUN_LENGTH, Output, Reading, examine
from workflow.commands.suggestion.inventory import Inventory
from workflow.commands.suggestion.network_size import (
    SMOOTH_CELLS,
    SMOOTH_CHANGE_CELLS,
    WIDTH,
    NetworkSize,
    affordable_width,
    folded_size,
)
from workflow.commands.suggestion.pairing import usual_interval
from workflow.commands.suggestion.reach import Travel
from workflow.data.types import Array
from workflow.scoring.domain import (
    Finding,
    axis_name,
    find_periodicity,
    find_repeats,
    judge_drifts,
    reaches_edges,
)
from workflow.scoring.roughness import typical_wavelength
from workflow.scoring.travel import cells_travelled

NETWORK = "learners.gated_net:GatedNet"
LONGER_STRIDE = 4  # that a config suggests
FEWEST_RUNS, RUNS = 2, 16  # that are read, spread over the source
MAX_VALUES = 2**25  # in more than the fewest
CELLS_PER_CHANNEL = 20  # in all runs together, if the grid is small
MAX_LISTED = 12  # channels whose evidence is written


@dataclass(frozen=True)
class DomainSettings:
    """The settings, and sentences of evidence for the reach and for each axis and channel."""

    travel: Travel = field(default_factory=Travel)
    periodic: Sequence[bool] = ()
    conserved: Sequence[int] = ()
    evidence: Sequence[str] = ()
    warnings: Sequence[str] = ()
    repeated: Sequence[int] = ()
    weighting: Weighting = field(default_factory=Weighting)
    is_smooth: bool = False
    axes: Sequence[str] = ()  # see `Box.axes`
    channels: ChannelSettings = field(default_factory=ChannelSettings)
    inputs: ChannelSettings = field(default_factory=ChannelSettings)  # those that are given
    width: int = WIDTH  # of the network
    has_invalid_cells: bool = False  # which may have an undeclared fill value

    @property
    def needs_all_values(self) -> bool:
        """Whether the search for outliers and instabilities would reject what is to be learned."""
        return self.channels.is_compressed and bool(self.travel.grid) and not self.has_invalid_cells

    def network(self, **sizes: int) -> dict[str, Any]:
        """Return the network for fields, with these numbers of channels and frames."""
        network = {"use": NETWORK, **sizes, "dimensions": len(self.travel.grid)}
        network["reach"] = self.travel.reach()
        if self.width != WIDTH:
            network["width"] = self.width
        if any(self.periodic):
            network["periodic"] = True if all(self.periodic) else [*self.periodic]
        return network

    def folded(self, network: Mapping[str, Any]) -> dict[str, Any] | None:
        """Return a cheaper form of `network`, if one suits the sample.

        It is only offered, because a sample cannot show that the fields stay smooth.
        """
        size = folded_size(self.travel, network["channels"]) if self.is_smooth else None
        return None if size is None else {**network, **size._asdict()}

    def longer_step_cost(self, channels: int) -> float | None:
        """Return the arithmetic per output with LONGER_STRIDE over the present one, if it works."""
        longer = self.travel.over(LONGER_STRIDE)
        if self.travel.stride > 1 or longer.cells is None or longer.cells > longer.followed_cells():
            return None
        own, other = (
            NetworkSize(travel.reach()).cost(channels, len(travel.grid))
            for travel in (self.travel, longer)
        )
        return other / own / LONGER_STRIDE

    def cell_sizes(self) -> list[list[float] | None]:
        """Return the sizes of the cells along each axis, or None where they are equal."""
        return [None if listed is None else [*listed] for listed in self.weighting.sizes]


def domain_settings(
    source: Inventory,
    stages: Sequence[Mapping[str, Any]],
    records: Sequence[str],
    *,
    shape: Sequence[int],
    steady: bool = False,
    given: Sequence[str] = (),
    stride: int = 1,
) -> DomainSettings:
    """Read some outputs, and judge each axis and channel.

    Args:
        source: The sample of the simulation.
        stages: The transforms that put the fields of its whole domain on one grid.
        records: The predicted fields.
        shape: Theirs, (channels, *grid).
        steady: Whether the outputs are independent results, so that nothing is conserved.
        given: The static fields, one of which may hold the sizes of the cells.
        stride: The outputs that one model step advances.
    """
    wanted = max(RUNS, CELLS_PER_CHANNEL * shape[0] // math.prod(shape[1:]))
    runs = max(FEWEST_RUNS, min(wanted, MAX_VALUES // (RUN_LENGTH * math.prod(shape))))
    read = partial(examine, source, stages, records, given, runs)
    outputs = [*read(Reading())]
    steps = [Step(a.cells, b.cells, b.simulation) for a, b in pairwise(outputs) if b.follows]
    channels = ChannelSettings()
    if steps and not steady:
        lines = abs(np.concatenate([output.lines[0] for output in outputs], axis=1))
        levels = np.fmax.reduce(lines, axis=1) if len(shape) > 2 else None
        channels = channel_settings(steps, outputs[0].labels, levels=levels)
    if math.prod(shape[1:]) == 1:
        return DomainSettings(Travel(shape[1:]), channels=channels)
    cells = math.inf if steady else cells_travelled(_runs_of(outputs))
    travel = Travel(shape[1:], cells).over(stride)
    width = affordable_width(travel, shape[0], channels.is_compressed)
    travel = replace(travel, is_wide=width > WIDTH)
    if not outputs:
        unknown = "Check: the sample cannot tell which axes are periodic, or what is conserved."
        return DomainSettings(travel, evidence=[unknown])

    periodic, repeated, evidence = [], [], travel.evidence()
    for axis in range(len(shape) - 1):
        name = axis_name(axis, len(shape) - 1, outputs[0].axes)
        finding, count = _judge_axis([output.lines[axis] for output in outputs])
        if name in outputs[0].latitudes:  # its two ends can be alike
            finding, count = Finding(False, "it is a latitude"), 0
        periodic.append(bool(finding.holds))
        repeated.append(count)
        evidence.append(_sentence(f"axis {name}", "periodic", finding))
    if steady:
        return DomainSettings(travel, periodic, (), evidence, repeated=repeated)

    weighting, findings = _judge_channels(outputs, Reading(repeated), periodic, read)
    for channel, (label, finding) in enumerate(zip(outputs[0].labels, findings, strict=False)):
        if channel < MAX_LISTED or finding.holds:
            evidence.append(_sentence(f"channel {channel} ({label})", "conserved", finding))
    conserved = [channel for channel, finding in enumerate(findings) if finding.holds]
    warnings = travel.warnings(*usual_interval(source, records))
    is_smooth, axes = all(_are_smooth(outputs)), outputs[0].axes
    return DomainSettings(
        travel,
        periodic,
        conserved,
        evidence,
        warnings,
        repeated,
        weighting,
        is_smooth,
        axes,
        channels,
        width=width,
        has_invalid_cells=any(np.isnan(output.cells).any() for output in outputs),
    )


def _are_smooth(outputs: Sequence[Output]) -> Iterator[bool]:
    """Judge each output and its change along each axis."""
    for earlier, output in pairwise([outputs[0], *outputs]):
        for before, lines in zip(earlier.lines, output.lines, strict=True):
            magnitude = np.abs(lines).max(axis=(1, 2), where=np.isfinite(lines), initial=0)
            yield typical_wavelength(lines, magnitude) >= SMOOTH_CELLS
            if output.follows:
                yield typical_wavelength(lines - before, magnitude) >= SMOOTH_CHANGE_CELLS


def _judge_axis(lines: Sequence[Array]) -> tuple[Finding, int]:
    """Return whether it is periodic, and how many of its cells are repeated."""
    if count := find_repeats(lines, axis=1):
        cells = "cell repeats its first" if count == 1 else f"{count} cells repeat its first ones"
        return Finding(True, f"its last {cells}"), count
    return find_periodicity(lines, axis=1), 0


def _judge_channels(
    outputs: Sequence[Output],
    reading: Reading,
    periodic: Sequence[bool],
    read: Callable[[Reading], Iterable[Output]],
) -> tuple[Weighting, list[Finding]]:
    """Return the first weighting of the cells that conserves most channels, and its findings."""

    def judge(examined: Sequence[Output], place: int) -> list[Finding]:
        changes = [(a, b) for a, b in pairwise(examined) if b.drifts is not None]
        channels = range(len(examined[0].has_zero_mean))
        return [_judge_channel(changes, place, channel, periodic) for channel in channels]

    plain = judge(outputs, 0)
    stored = [lines.shape[-1] for lines in outputs[0].lines]
    others = weightings(np.subtract(stored, reading.repeated).tolist(), periodic, outputs[0].sizes)
    may_improve = others and any(finding.holds is False for finding in plain)
    if not (any(reading.repeated) or may_improve):
        return Weighting(), plain
    tried = [Weighting(), *others]
    again = [*read(reading._replace(weightings=tried))]
    judged = [(weighting, judge(again, place)) for place, weighting in enumerate(tried)]
    weighting, findings = max(judged, key=lambda pair: sum(bool(one.holds) for one in pair[1]))
    if outputs[0].sizes is not None and not any(one.meaning == DECLARED for one in others):
        unknown = Finding(None, "`conserved` cannot weight it by the sizes of these cells")
        findings = [unknown if finding.holds is False else finding for finding in findings]
    return weighting, findings


def _runs_of(outputs: Sequence[Output]) -> list[list[Array]]:
    """Return three consecutive outputs at a time, or two if there are never three."""
    runs: list[list[Array]] = []
    for output in outputs:
        if output.follows and len(runs[-1]) < RUN_LENGTH:
            runs[-1].append(output.middle)
        else:
            runs.append([output.middle])
    longest = max(map(len, runs), default=0)
    return [run for run in runs if len(run) == longest > 1]


def _judge_channel(
    changes: Sequence[tuple[Output, Output]],
    weighting: int,
    channel: int,
    periodic: Sequence[bool],
) -> Finding:
    """Accept an integral only if it had a chance to change, as the stream outlasts its sample."""
    if len(changes) < 2:
        return Finding(None, "it has too few outputs")
    finding = judge_drifts(
        [later.drifts[weighting][channel] for _, later in changes if later.drifts]
    )
    if finding.holds and any(later.has_drifted[weighting][channel] for _, later in changes):
        return Finding(False, "its mean drifts slowly")
    bounded = [axis for axis, wraps in enumerate(periodic) if not wraps]
    if not (finding.holds and bounded):
        return finding
    for axis in bounded:
        own = [(a.lines[axis][channel, None], b.lines[axis][channel, None]) for a, b in changes]
        if not reaches_edges(own, axis=1):
            return Finding(None, "its mean is constant, but no change has reached the edges")
    if all(later.has_zero_mean[channel] for _, later in changes):
        return Finding(None, "its mean is zero, which a symmetry can also cause")
    return finding


def _sentence(subject: str, quality: str, finding: Finding) -> str:
    if finding.holds is None:
        return f"Check: the sample cannot tell whether {subject} is {quality}: {finding.evidence}."
    verb = "is" if finding.holds else "is not"
    return f"{subject[0].upper()}{subject[1:]} {verb} {quality}: {finding.evidence}."

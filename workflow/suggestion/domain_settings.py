"""Choose the settings `periodic`, `reach` and `conserved` from the values of a source.

Attributes such as openPMD's `fieldBoundary` are not used, because some codes write wrong ones.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from itertools import islice, pairwise
from typing import Any, NamedTuple

import numpy as np

from transforms.fields import Channels
from workflow import plugins, streams
from workflow.arrays.stored import channel_moments
from workflow.errors import sanitise_text
from workflow.ingest.local.offline import Selection
from workflow.ingest.local.pipeline import Pipeline
from workflow.scoring.domain import (
    Finding,
    axis_name,
    find_periodicity,
    judge_drifts,
    lines_along,
    reaches_edges,
    relative_drift,
)
from workflow.scoring.travel import cells_travelled, examined_part
from workflow.suggestion.inventory import Inventory, readable_iterations
from workflow.suggestion.pairing import usual_interval
from workflow.suggestion.reach import Travel
from workflow.types import Array, Dropped, Frame, Sample
from workflow.windows.steps import TARGET
from workflow.windows.trajectories import place_of

NETWORK = "learners.gated_net:GatedNet"
RUN_LENGTH = 3  # consecutive outputs
FEWEST_RUNS, RUNS = 2, 16  # that are read, spread over the source
MAX_VALUES = 2**25  # in more than the fewest
MAX_LISTED = 12  # channels whose evidence is written
ZERO_MEAN = 1e-3  # of a channel's standard deviation


@dataclass(frozen=True)
class DomainSettings:
    """The settings, and sentences of evidence for the reach and for each axis and channel."""

    travel: Travel = field(default_factory=Travel)
    periodic: Sequence[bool] = ()
    conserved: Sequence[int] = ()
    evidence: Sequence[str] = ()
    warnings: Sequence[str] = ()

    def network(self, **sizes: int) -> dict[str, Any]:
        """Return the network for fields, with these numbers of channels and frames."""
        network = {"use": NETWORK, **sizes, "dimensions": len(self.travel.grid)}
        network["reach"] = self.travel.reach()
        if any(self.periodic):
            network["periodic"] = True if all(self.periodic) else [*self.periodic]
        return network

    def model_lines(self) -> str:
        """Return the lines that follow the key `network`."""
        lines = [f"conserved: {[*self.conserved]}"] if self.conserved else []
        lines += [f"# {' '.join(sanitise_text(line).split())}" for line in self.evidence]
        return "".join(f"    {line}\n" for line in lines)


class _Output(NamedTuple):
    """What is kept of one, so that a large grid is in memory only twice.

    Attributes:
        lines: Some of them along each axis.
        middle: A part of the grid.
        follows: Whether it is the next output of the one that was read before it.
        drifts: Of each channel since the previous output that was read, if that is of its member.
    """

    labels: Sequence[str]
    axes: Sequence[str]
    lines: Sequence[Array]
    middle: Array
    follows: bool
    drifts: Sequence[float | None] | None
    has_zero_mean: Sequence[bool]


def domain_settings(
    source: Inventory,
    stages: Sequence[Mapping[str, Any]],
    records: Sequence[str],
    *,
    shape: Sequence[int],
    steady: bool = False,
) -> DomainSettings:
    """Read some outputs, and judge each axis and channel.

    Args:
        source: The sample of the simulation.
        stages: The transforms that put its fields on one grid.
        records: The predicted fields.
        shape: Theirs, (channels, *grid).
        steady: Whether the outputs are independent results, so that nothing is conserved.
    """
    runs = max(FEWEST_RUNS, min(RUNS, MAX_VALUES // (RUN_LENGTH * math.prod(shape))))
    outputs = [*_read(source, stages, records, runs)]
    travel = Travel(shape[1:], math.inf if steady else cells_travelled(_runs_of(outputs)))
    if not outputs:
        unknown = "Check: the sample cannot tell which axes are periodic, or what is conserved."
        return DomainSettings(travel, evidence=[unknown])

    periodic, evidence = [], travel.evidence()
    for axis in range(len(shape) - 1):
        finding = find_periodicity([output.lines[axis] for output in outputs], axis=1)
        periodic.append(bool(finding.holds))
        name = axis_name(axis, len(shape) - 1, outputs[0].axes)
        evidence.append(_sentence(f"axis {name}", "periodic", finding))
    if steady:
        return DomainSettings(travel, periodic, (), evidence)

    changes = [(a, b) for a, b in pairwise(outputs) if b.drifts is not None]
    findings = [_judge_channel(changes, channel, periodic) for channel in range(shape[0])]
    for channel, (label, finding) in enumerate(zip(outputs[0].labels, findings, strict=False)):
        if channel < MAX_LISTED or finding.holds:
            evidence.append(_sentence(f"channel {channel} ({label})", "conserved", finding))
    conserved = [channel for channel, finding in enumerate(findings) if finding.holds]
    warnings = travel.warnings(*usual_interval(source, records))
    return DomainSettings(travel, periodic, conserved, evidence, warnings)


def _runs_of(outputs: Sequence[_Output]) -> list[list[Array]]:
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
    changes: Sequence[tuple[_Output, _Output]], channel: int, periodic: Sequence[bool]
) -> Finding:
    """Accept an integral only if it had a chance to change, as the stream outlasts its sample."""
    if len(changes) < 2:
        return Finding(None, "it has too few outputs")
    finding = judge_drifts([later.drifts[channel] for _, later in changes if later.drifts])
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


def _has_zero_mean(values: Array) -> list[bool]:
    means, squares = channel_moments(values)
    return [*map(bool, np.abs(means) <= ZERO_MEAN * np.sqrt(squares / values[0].size))]


def _sentence(subject: str, quality: str, finding: Finding) -> str:
    if finding.holds is None:
        return f"Check: the sample cannot tell whether {subject} is {quality}: {finding.evidence}."
    verb = "is" if finding.holds else "is not"
    return f"{subject[0].upper()}{subject[1:]} {verb} {quality}: {finding.evidence}."


def _read(
    source: Inventory, stages: Sequence[Mapping[str, Any]], records: Sequence[str], runs: int
) -> Iterator[_Output]:
    """Yield so many runs of consecutive outputs, as far as they have the shape of the first."""
    usable = [i for i, (_, offered) in enumerate(source.stamps) if {*records} <= {*offered}]
    starts = np.linspace(0, max(0, len(usable) - RUN_LENGTH), runs).astype(int)
    chosen = {place for start in starts for place in usable[start : start + RUN_LENGTH]}
    successors = {later for earlier, later in pairwise(usable) if earlier in chosen}
    chain = [plugins.build(dict(stage), "init") for stage in stages]
    chain.append(Channels(records=tuple(records)))
    selection = Selection(chain, chain[0].defaults(chain)["source.tiles"])
    pipeline = Pipeline(chain, seed=0)
    layout = source.inferred.layout if source.inferred else None
    name = source.path.name
    reader = streams.open_reader(source.engine, source.path, name=name, follow=False, layout=layout)
    previous: Sample | None = None
    with closing(reader):
        iterations = islice(readable_iterations(reader, []), max(chosen, default=-1) + 1)
        for place, iteration in enumerate(iterations):
            if place not in chosen:
                iteration.release()
                continue
            for sample in _samples(pipeline, selection.copy(iteration).frames_with_data()):
                if previous is None or previous.arrays[TARGET].shape == sample.arrays[TARGET].shape:
                    labels = [channel.label for channel in pipeline.contract.channels(records)]
                    yield _describe(sample, previous, labels, is_next=place in successors)
                    previous = sample


def _samples(pipeline: Pipeline, frames: Iterable[Frame | Dropped]) -> list[Sample]:
    return [made for made in map(pipeline.sample, frames) if isinstance(made, Sample)]


def _describe(
    sample: Sample, previous: Sample | None, labels: Sequence[str], *, is_next: bool
) -> _Output:
    values = sample.arrays[TARGET]
    drifts = None
    if previous is not None and place_of(previous)[0] == place_of(sample)[0]:
        drifts = [*map(relative_drift, previous.arrays[TARGET], values)]
    lines = [lines_along(values, axis) for axis in range(values.ndim - 1)]
    follows = is_next and drifts is not None
    middle = examined_part(values)
    return _Output(labels, sample.box.axes, lines, middle, follows, drifts, _has_zero_mean(values))

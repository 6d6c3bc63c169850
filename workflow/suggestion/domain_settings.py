"""Choose `UNet.periodic` and `Supervised.conserved` from the values of a source.

Attributes such as openPMD's `fieldBoundary` are not used, because some codes write wrong ones.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import islice, pairwise
from typing import Any, NamedTuple

import numpy as np

from transforms.fields import Channels
from workflow import plugins, streams
from workflow.errors import sanitise_text
from workflow.ingest.local.offline import Selection
from workflow.ingest.local.pipeline import Pipeline
from workflow.scoring.domain import (
    Change,
    Finding,
    axis_name,
    find_conservation,
    find_periodicity,
    reaches_edges,
)
from workflow.suggestion.inventory import Inventory, readable_iterations
from workflow.types import Array, Sample
from workflow.windows.steps import TARGET

PAIRS = 24  # of consecutive outputs, spread over the source
MAX_VALUES = 2**25  # in all of them
MAX_LISTED = 12  # channels whose evidence is written
ZERO_MEAN = 1e-3  # of a channel's standard deviation
OF_PATCHES = "Training uses patches of this large grid, and a patch is neither periodic nor closed."


@dataclass(frozen=True)
class DomainSettings:
    """The two settings, and a sentence of evidence for each axis and channel."""

    periodic: Sequence[bool] = ()
    conserved: Sequence[int] = ()
    evidence: Sequence[str] = ()

    def of_network(self) -> dict[str, Any]:
        """Return the arguments of the U-Net."""
        if not any(self.periodic):
            return {}
        return {"periodic": True if all(self.periodic) else [*self.periodic]}

    def model_lines(self) -> str:
        """Return the lines that follow the key `network`."""
        lines = [f"conserved: {[*self.conserved]}"] if self.conserved else []
        lines += [f"# {' '.join(sanitise_text(line).split())}" for line in self.evidence]
        return "".join(f"    {line}\n" for line in lines)


class _Output(NamedTuple):
    member: int | None
    values: Array
    labels: Sequence[str]
    axes: Sequence[str]


def domain_settings(
    source: Inventory,
    stages: Sequence[Mapping[str, Any]],
    records: Sequence[str],
    *,
    shape: Sequence[int],
    patch: Sequence[int],
    steady: bool = False,
) -> DomainSettings:
    """Read some outputs, and judge each axis and channel.

    Args:
        source: The sample of the simulation.
        stages: The transforms that put its fields on one grid.
        records: The predicted fields.
        shape: Theirs, (channels, *grid).
        patch: The cells of a training sample along each axis.
        steady: Whether the outputs are independent results, so that nothing is conserved.
    """
    is_whole = [cells == size for cells, size in zip(shape[1:], patch, strict=True)]
    evidence = [] if all(is_whole) else [OF_PATCHES]
    pairs = min(PAIRS, MAX_VALUES // (2 * math.prod(shape)))
    outputs = [*_read(source, stages, records, pairs)] if any(is_whole) else []
    if not outputs:
        unknown = "Check: the sample cannot tell which axes are periodic, or what is conserved."
        return DomainSettings(evidence=evidence or [unknown])

    frames = [output.values for output in outputs]
    periodic = [False] * len(patch)
    for axis in np.flatnonzero(is_whole).tolist():
        finding = find_periodicity(frames, axis)
        periodic[axis] = bool(finding.holds)
        name = axis_name(axis, len(patch), outputs[0].axes)
        evidence.append(_sentence(f"axis {name}", "periodic", finding))
    if steady or not all(is_whole):
        return DomainSettings(periodic, (), evidence)

    changes = [(a.values, b.values) for a, b in pairwise(outputs) if a.member == b.member]
    findings = _judge_channels(changes, shape[0], periodic)
    for channel, (label, finding) in enumerate(zip(outputs[0].labels, findings, strict=False)):
        if channel < MAX_LISTED or finding.holds:
            evidence.append(_sentence(f"channel {channel} ({label})", "conserved", finding))
    conserved = [channel for channel, finding in enumerate(findings) if finding.holds]
    return DomainSettings(periodic, conserved, evidence)


def _judge_channels(
    changes: Sequence[Change], channels: int, periodic: Sequence[bool]
) -> list[Finding]:
    """Accept an integral only if it had a chance to change, as the stream outlasts its sample."""
    if len(changes) < 2:
        return [Finding(None, "it has too few outputs")] * channels
    bounded = [axis for axis, wraps in enumerate(periodic) if not wraps]
    findings = []
    for channel in range(channels):
        finding = find_conservation(changes, channel)
        own = [(earlier[channel, None], later[channel, None]) for earlier, later in changes]
        if finding.holds and not all(reaches_edges(own, axis) for axis in bounded):
            finding = Finding(None, "its mean is constant, but no change has reached the edges")
        elif finding.holds and bounded and all(_has_zero_mean(later) for _, later in own):
            finding = Finding(None, "its mean is zero, which a symmetry can also cause")
        findings.append(finding)
    return findings


def _has_zero_mean(values: Array) -> bool:
    valid = values[~np.isnan(values)].astype(np.float64)
    return bool(abs(valid.mean()) <= ZERO_MEAN * valid.std())


def _sentence(subject: str, quality: str, finding: Finding) -> str:
    if finding.holds is None:
        return f"Check: the sample cannot tell whether {subject} is {quality}: {finding.evidence}."
    verb = "is" if finding.holds else "is not"
    return f"{subject[0].upper()}{subject[1:]} {verb} {quality}: {finding.evidence}."


def _read(
    source: Inventory, stages: Sequence[Mapping[str, Any]], records: Sequence[str], pairs: int
) -> Iterator[_Output]:
    """Yield so many pairs of consecutive outputs, as far as they have the shape of the first."""
    usable = [i for i, (_, offered) in enumerate(source.stamps) if {*records} <= {*offered}]
    starts = np.linspace(0, max(0, len(usable) - 2), pairs).astype(int)
    chosen = {place for start in starts for place in usable[start : start + 2]}
    chain = [plugins.build(dict(stage), "init") for stage in stages]
    chain.append(Channels(records=tuple(records)))
    selection = Selection(chain, chain[0].defaults(chain)["source.tiles"])
    pipeline = Pipeline(chain, seed=0)
    layout = source.inferred.layout if source.inferred else None
    name = source.path.name
    reader = streams.open_reader(source.engine, source.path, name=name, follow=False, layout=layout)
    shape = None
    with closing(reader):
        iterations = islice(readable_iterations(reader, []), max(chosen, default=-1) + 1)
        for place, iteration in enumerate(iterations):
            if place not in chosen:
                iteration.release()
                continue
            for made in map(pipeline.sample, selection.copy(iteration).frames_with_data()):
                if isinstance(made, Sample) and shape in (None, made.arrays[TARGET].shape):
                    shape = made.arrays[TARGET].shape
                    labels = [channel.label for channel in pipeline.contract.channels(records)]
                    member = made.member.index if made.member else None
                    yield _Output(member, made.arrays[TARGET], labels, made.box.axes)

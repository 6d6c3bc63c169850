"""Hold a model's periodic axes and conserved channels against the validation samples."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from workflow.scoring.domain import (
    CellSizes,
    Change,
    axis_name,
    find_conservation,
    find_periodicity,
    find_repeats,
    without_repeats,
)
from workflow.types import Array

PERIODIC = "learners.model.network.periodic"
CONSERVED = "learners.model.conserved"
REPEATED = "learners.model.repeated"
OF_PARTS = (
    "A tile, one rank's box or a Patch in transforms.chain is neither periodic nor closed; a Patch "
    "in replay.augment keeps both."
)
MIN_EDGE_CELLS = 4  # in all samples; with fewer, a shock at the edge would look like a wall


@dataclass(frozen=True)
class DomainReport:
    """What the data says about the declarations.

    Attributes:
        contradictions: A warning by setting.
        unused: The overrides that would declare what else the data shows.
    """

    contradictions: Mapping[str, str] = field(default_factory=dict)
    unused: Sequence[str] = ()


@dataclass(frozen=True)
class Declarations:
    """A network's `periodic`, and settings of `Supervised`; None if the model has no such one."""

    periodic: bool | Sequence[bool] | None = None
    conserved: Sequence[int] | None = None
    repeated: Sequence[int] | None = None
    cell_sizes: CellSizes = ()

    def compare(self, changes: Sequence[Change], labels: Sequence[str] = ()) -> DomainReport:
        """Judge both settings. `labels` are the `Box.axes`."""
        changes = [change for change in changes if change[0].shape == changes[0][0].shape]
        if self.repeated:
            changes = [(self._distinct(a), self._distinct(b)) for a, b in changes]
        elif report := self._of_repeats([later for _, later in changes]):
            return report
        axes, channels = self._of_axes(changes, labels), self._of_channels(changes)
        contradictions = {**axes.contradictions, **channels.contradictions}
        return DomainReport(contradictions, [*axes.unused, *channels.unused])

    def _distinct(self, frame: Array) -> Array:
        return without_repeats(frame, self.repeated or ())

    def _of_repeats(self, frames: Sequence[Array]) -> DomainReport | None:
        """Report repeated cells that are not declared. They would mislead all other findings."""
        if self.periodic is None or self.repeated is None:
            return None
        counts = [find_repeats(frames, axis) for axis in range(frames[0].ndim - 1)]
        if not any(counts):
            return None
        declared = np.resize(self.periodic, len(counts)).tolist()
        shown = [bool(wraps or count) for wraps, count in zip(declared, counts, strict=True)]
        if shown != declared:
            return DomainReport(unused=[_override(PERIODIC, shown), _override(REPEATED, counts)])
        warning = (
            f"{PERIODIC}: the last cells of the samples repeat their first ones. Set "
            f"{_override(REPEATED, counts)}, so that the network wraps around the others."
        )
        return DomainReport({PERIODIC: warning})

    def _of_axes(self, changes: Sequence[Change], labels: Sequence[str]) -> DomainReport:
        frames = [later for _, later in changes]
        grid = frames[0].shape[1:]
        if self.periodic is None or len(frames) * np.prod(grid) < MIN_EDGE_CELLS * max(grid):
            return DomainReport()
        declared = np.resize(self.periodic, len(grid)).tolist()
        shown = []
        for axis, wraps in enumerate(declared):
            finding = find_periodicity(frames, axis)
            if wraps and finding.holds is False:
                name = axis_name(axis, len(grid), labels)
                warning = (
                    f"{PERIODIC}: the samples are not periodic along {name}: "
                    f"{finding.evidence}. Set it to false for that axis. {OF_PARTS}"
                )
                return DomainReport({PERIODIC: warning})
            shown.append(bool(wraps or finding.holds))
        return DomainReport(unused=[] if shown == declared else [_override(PERIODIC, shown)])

    def _of_channels(self, changes: Sequence[Change]) -> DomainReport:
        if self.conserved is None:
            return DomainReport()
        shown = []
        for channel in range(len(changes[0][0])):
            finding = find_conservation(changes, channel, self.cell_sizes)
            if channel in self.conserved and finding.holds is False:
                warning = (
                    f"{CONSERVED}: the samples do not keep the integral of channel {channel}: "
                    f"{finding.evidence}. Remove it from the list. {OF_PARTS}"
                )
                return DomainReport({CONSERVED: warning})
            if channel in self.conserved or finding.holds:
                shown.append(channel)
        is_complete = {*shown} == {*self.conserved}
        return DomainReport(unused=[] if is_complete else [_override(CONSERVED, shown)])


def _override(key: str, values: Sequence[int]) -> str:
    return f"{key}=[{','.join(map(str, values)).lower()}]"

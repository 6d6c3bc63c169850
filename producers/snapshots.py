"""Snapshots of the density and the magnetic field, kept for plotting."""

from __future__ import annotations

from dataclasses import dataclass

from workflow.data.types import Array


@dataclass(frozen=True, kw_only=True)
class PlasmaSnapshot:
    """The plasma at one iteration, assembled from all boxes."""

    iteration: int
    time_s: float
    density: Array | None  # (y, x) float32 [1/m^3] of the lightest species
    bz: Array | None  # (y, x) float32 [T]


class SnapshotBuffer:
    """Keeps up to `room` evenly spaced snapshots of a run of unknown length, plus the newest."""

    def __init__(self, room: int) -> None:
        self.room = room
        self._kept: list[PlasmaSnapshot] = []
        self._newest: PlasmaSnapshot | None = None
        self._seen, self._stride = 0, 1

    def add(self, picture: PlasmaSnapshot) -> None:
        """Add a snapshot, dropping every second one when the buffer is full."""
        if self._seen % self._stride == 0:
            self._kept.append(picture)
        if len(self._kept) > self.room:
            self._kept = self._kept[::2]
            self._stride *= 2
        self._newest = picture
        self._seen += 1

    @property
    def pictures(self) -> list[PlasmaSnapshot]:
        """The snapshots in chronological order."""
        if self._newest is None or self._newest is self._kept[-1]:
            return list(self._kept)
        return [*self._kept, self._newest]

"""What the columns of a point cloud are, for the labels of scores and pictures."""

from __future__ import annotations

from dataclasses import dataclass

from workflow.data.contract.description import Channel

MOMENTUM_CHANNELS = tuple(Channel(f"u_{axis}", "m c") for axis in "xyz")


@dataclass(frozen=True)
class CloudColumns:
    """The columns that are known. Any others are called by their number."""

    channels: tuple[Channel, ...] = ()

    @property
    def are_momenta(self) -> bool:
        """Whether the first three are those of `PhaseSpace`, which the scores of a flow need."""
        return self.channels[:3] == MOMENTUM_CHANNELS

    def name(self, column: int) -> str:
        """Return a name such as "u_x"."""
        return self.channels[column].label if column < len(self.channels) else f"column {column}"

    def label(self, column: int) -> str:
        """Return the name with any unit, such as "u_x [m c]"."""
        unit = self.channels[column].unit if column < len(self.channels) else ""
        return f"{self.name(column)} [{unit}]" if unit else self.name(column)


MOMENTA = CloudColumns(MOMENTUM_CHANNELS)

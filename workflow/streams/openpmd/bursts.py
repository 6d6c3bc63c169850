"""Several small outputs in one step of a stream, which costs little more than one of them.

A burst is the layout of its first output, with further variables for those that follow. They have
the same meshes, and differ only in their values, numbers, times and parameters. Only a
`billow.Writer` sends bursts, and only while all its readers are Billow's.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from workflow.data.types import Array
from workflow.streams.openpmd.labels import LABEL
from workflow.streams.openpmd.schema import BASE, SNAPSHOT, Attribute, GlobalArray, Layout

GATHER_S = 0.3  # an output that follows the last step sooner waits until then for others
PAUSE_S = 0.05  # without a further output, after which a burst is sent earlier
MOST_OUTPUTS = 32
MOST_BYTES = 2**22

TIME = BASE + "time"
FOLLOWING = "/following"  # prefix of a variable's later values, of shape (outputs, *shape)
STAMPS = FOLLOWING + "/stamps"  # JSON text: the number, time and label of each later output


class Follower(NamedTuple):
    """What distinguishes an output from an earlier one with the same meshes.

    Attributes:
        iteration: Its number.
        time: Its attribute of this name, in steps.
        label: Its parameters as text, if it has any; see `labels`.
        arrays: By the variable's name.
    """

    iteration: int
    time: float
    label: str | None
    arrays: Mapping[str, Array]

    @classmethod
    def of(cls, layout: Layout) -> Follower:
        """Invert `after`. Each variable must have one block."""
        arrays = {name: variable.blocks[0][1] for name, variable in layout.variables.items()}
        label = layout.attributes.get(BASE + LABEL)
        return cls(layout.iteration, float(layout.attributes[TIME]), label, arrays)

    @property
    def nbytes(self) -> int:
        return sum(array.nbytes for array in self.arrays.values())

    def copy(self) -> Follower:
        return self._replace(arrays={name: array.copy() for name, array in self.arrays.items()})

    def after(self, earlier: Layout) -> Layout:
        """Return the layout of this output. The variables of the earlier one are not used."""
        stamp: dict[str, Attribute] = {
            TIME: np.float64(self.time),
            BASE + "iteration": np.uint32(self.iteration),
            SNAPSHOT: np.array([self.iteration], np.uint64),
        }
        if self.label is not None:
            stamp[BASE + LABEL] = self.label
        return Layout(
            iteration=self.iteration,
            hosts=earlier.hosts,
            boxes=earlier.boxes,
            variables=_variables(self.arrays),
            attributes=earlier.attributes | stamp,
            groups=earlier.groups,
            static=earlier.static,
            varying=earlier.varying | stamp,
        )


def join(first: Layout, later: Sequence[Follower]) -> Layout:
    """Return the burst of an output and at least one further."""
    stamps = [(one.iteration, one.time, one.label) for one in later]
    arrays = {STAMPS: np.frombuffer(json.dumps(stamps).encode(), np.uint8)}
    for name in first.variables:
        arrays[FOLLOWING + name] = np.stack([one.arrays[name] for one in later])
    return replace(first, variables=first.variables | _variables(arrays))


def split(burst: Layout) -> list[Layout]:
    """Return all outputs. Their arrays are copies, so that none keeps the burst in memory."""
    arrays = Follower.of(burst).arrays
    own = {name: array.copy() for name, array in arrays.items() if not name.startswith(FOLLOWING)}
    layouts = [replace(burst, variables=_variables(own))]
    for place, (iteration, time, label) in enumerate(json.loads(arrays[STAMPS].tobytes())):
        values = {name: arrays[FOLLOWING + name][place].copy() for name in own}
        layouts.append(Follower(iteration, time, label, values).after(burst))
    return layouts


def next_length(length: int, *, outputs: int, period_s: float, output_bytes: int) -> int:
    """Return how many outputs the next burst may have, after a step of so many `outputs`.

    It has room for twice those that the stream carries in `GATHER_S`. So a slow run gets single
    outputs, and soon empties the queue of a simulation that has died. `length` is the last result.
    """
    at_this_rate = int(2 * GATHER_S * outputs / period_s)
    return max(1, min(at_this_rate, 2 * length, longest(output_bytes)))


def longest(output_bytes: int) -> int:
    """Return how many outputs of this size may travel together."""
    return max(1, min(MOST_OUTPUTS, MOST_BYTES // max(1, output_bytes)))


def _variables(arrays: Mapping[str, Array]) -> dict[str, GlobalArray]:
    return {
        name: GlobalArray(
            dtype=array.dtype, shape=array.shape, blocks=(((0,) * array.ndim, array),)
        )
        for name, array in arrays.items()
    }

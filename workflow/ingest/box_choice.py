"""Choose the boxes that are read if `transforms.boxes_per_actor` does not allow all.

Boxes take turns in a seeded random order, which is drawn again once all have had a turn. A turn
lasts for several outputs if samples are made of consecutive ones. The choice comes before the
assignment to readers, so a box's chance does not depend on its host, nor on which readers are up.
A box without the particles that the chain needs gives its turn to the next one in the order.

For a model of the whole domain, half of the tiles are instead drawn in proportion to their
`workflow.ingest.activity`. That is measured in the two outputs before a turn. The first turn draws
them after its own first two outputs.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, replace
from itertools import islice

import numpy as np

from workflow.config.loader import Config
from workflow.data.abilities.transform_abilities import parameter_names, static_records
from workflow.data.protocols import Transform
from workflow.data.types import Array, Box, Member
from workflow.ingest.assignments import Broadcast, build_assignment
from workflow.ingest.chain import description as chains
from workflow.ingest.local.trained_chain import learns_whole_domain

WINDOWS_PER_TURN = 4  # the outputs of the first give no samples
HISTORIES_PER_TURN = 20  # the samples of the first have a padded history
MEASURED = 2  # consecutive outputs, which show the activity
ROW_CELLS = 2**22  # of neighbouring tiles that are examined as one


@dataclass(frozen=True, kw_only=True)
class BoxChoice:
    """A pure function of an output's `ordinal`, which counts the earlier ones of its simulation.

    Attributes:
        per_reader: The most boxes that a reader takes while none is missing.
        readers: Among how many the boxes of an output are divided.
        seed: That of the run.
        turn: The number of outputs for which a choice lasts.
        reads_first: The first output is read whole, as it may have what is written only once.
        chain: The transforms, which may select boxes themselves.
        needed: The species and meshes that they read.
        follows_activity: Whether the boxes are tiles of a single simulation's fields.
    """

    per_reader: int
    readers: int
    seed: int
    turn: int = 1
    reads_first: bool = False
    chain: Sequence[Transform] = ()
    needed: frozenset[str] = frozenset()
    follows_activity: bool = False

    @classmethod
    def of(cls, config: Config, chain: Sequence[Transform]) -> BoxChoice | None:
        """Return the choice of a run, or None if it reads all boxes."""
        transforms = config.transforms
        if transforms.boxes_per_actor is None:
            return None
        windows = chains.time_windows(chain)
        span = 0
        if windows is not None:
            span = (max(windows.length, windows.validation_length) - 1) * windows.stride
        turn = 1 + max(WINDOWS_PER_TURN * span, HISTORIES_PER_TURN * chains.history_length(chain))
        while math.gcd(turn, config.validation.every) > 1:  # or no held-out window might be whole
            turn += 1
        is_shared = isinstance(build_assignment(transforms.assignment), Broadcast)
        is_divided = config.source.ensemble is None and not is_shared
        keeps_values = any(map(static_records, chain)) or bool(parameter_names(chain))
        records = chains.required_records(chain)
        is_single = config.source.ensemble is None and not config.source.secondary_streams
        has_parts = bool(config.source.tiles) and learns_whole_domain(chain, config.replay.augment)
        return cls(
            per_reader=transforms.boxes_per_actor,
            readers=transforms.count if is_divided else 1,
            seed=config.seed,
            turn=turn,
            reads_first=windows is not None and keeps_values,
            chain=chain,
            needed=frozenset(record.partition("/")[0] for record in records),
            follows_activity=is_single and has_parts and turn > MEASURED,
        )

    @property
    def count(self) -> int:
        """The number of boxes that are chosen."""
        return self.per_reader * self.readers

    def begins_turn(self, boxes: int, ordinal: int) -> bool:
        """Return whether an output with so many boxes to choose from gets a new choice."""
        return boxes > self.count and ordinal > 0 and not ordinal % self.turn

    def measures(self, boxes: int, ordinal: int) -> bool:
        """Return whether the activity of so many tiles is measured in an output."""
        is_due = ordinal < MEASURED or (ordinal + MEASURED) % self.turn < MEASURED
        return self.follows_activity and boxes > self.count and is_due

    def drawn_at(self, ordinal: int) -> int:
        """Return the output before which the active tiles of this one were drawn."""
        return min(ordinal, max(MEASURED, ordinal - ordinal % self.turn))

    def places(
        self,
        boxes: int,
        ordinal: int,
        member: Member | None,
        empty: Set[int] = frozenset(),
        activity: Array | None = None,
    ) -> list[int]:
        """Return which of so many boxes are read, given the `activity` of each at `drawn_at`."""
        if boxes <= self.count or (self.reads_first and not ordinal):
            return [*range(boxes)]
        active = []
        if activity is not None and len(activity) == boxes:
            active = self._active(activity, ordinal)
        in_turn = max(1, self.count // 2) if self.follows_activity else self.count
        cycle, turn = divmod(ordinal // self.turn, math.ceil(boxes / in_turn))
        rng = np.random.default_rng([self.seed, cycle, member.index if member else 0])
        order = np.roll(rng.permutation(boxes), -turn * in_turn).tolist()
        others = (place for place in order if place not in empty and place not in active)
        return [*active, *islice(others, self.count - len(active))]

    def _active(self, activity: Array, ordinal: int) -> list[int]:
        count = min(math.ceil(self.count / 2), int(np.count_nonzero(activity)))
        if not count:
            return []
        rng = np.random.default_rng([self.seed, self.drawn_at(ordinal)])
        drawn = rng.choice(len(activity), count, replace=False, p=activity / activity.sum())
        return [*map(int, drawn)]

    def empty_places(self, empty_species: Sequence[Set[str]]) -> set[int]:
        """Return the places of the boxes to pass over, given the `Box.empty_species` of each.

        If all lack particles, none is passed over, so that the chain reports the reason.
        """
        empty = {i for i, names in enumerate(empty_species) if not self.needed.isdisjoint(names)}
        return empty if len(empty) < len(empty_species) else set()

    def candidates(self, boxes: Sequence[Box]) -> list[Box]:
        """Return the boxes that the chain has a use for."""
        return [box for box in boxes if chains.selects_box(self.chain, box)]

    def levelled(self, assigned: Mapping[str, Sequence[Box]]) -> dict[str, list[Box]]:
        """Move the boxes beyond a reader's limit to other readers. None is left out."""
        limit = max(self.per_reader, math.ceil(sum(map(len, assigned.values())) / len(assigned)))
        kept = {name: [*own[:limit]] for name, own in assigned.items()}
        excess = [box for own in assigned.values() for box in own[limit:]]
        for own in kept.values():
            while excess and len(own) < limit:
                own.append(excess.pop())
        return kept


def unread_rows(boxes: Sequence[Box], chosen: Sequence[Box]) -> list[Box]:
    """Return the other boxes. Tiles are joined along x, since an engine sends their whole rows."""
    read = {box.index for box in chosen}
    rows: list[Box] = []
    for box in (box for box in boxes if box.index not in read):
        last = rows[-1] if rows and box.tile else None
        if last is not None and box.offset == (last.offset[0] + last.extent[0], *last.offset[1:]):
            extent = (last.extent[0] + box.extent[0], *box.extent[1:])
            if math.prod(extent) <= ROW_CELLS:
                rows[-1] = replace(last, extent=extent)
                continue
        rows.append(box)
    return rows

"""The actor of a replay shard, and the messages that it exchanges with the driver.

The shard itself is a plug-in (`workflow.protocols.ReplayShard`), whose results are mappings. Its
actor turns them into these messages, and does several insertions and draws in one call.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import Any

from workflow.errors import PayloadLost
from workflow.protocols import BatchLoss
from workflow.types import Array, Key, Sample


@dataclass
class DrawOrder:
    """Asks for the micro-batches of consecutive steps, normalised with these statistics."""

    steps: range
    moments: Mapping[str, Array]
    resting: Mapping[int, Set[int]] = field(default_factory=dict)  # see `PreparedStep`; by step


@dataclass
class BatchManifest:
    """What the driver knows of a micro-batch.

    Attributes:
        samples: Their keys, in the order of the batch; none if the shard was empty.
        recent: The number of leading samples that are not from the reservoir.
        size_bytes: The size of its arrays.
        by_reference: Whether it is a recipe, which its learner completes.
        digest: Of its contents, if learners vote.
        moments: The statistics that it was normalised with, if a dataset passes them on.
    """

    samples: Sequence[Key]
    recent: int
    size_bytes: int
    by_reference: bool
    digest: str
    moments: Mapping[str, Array] | None

    @classmethod
    def from_mapping(cls, values: Mapping[str, Any]) -> BatchManifest:
        """Convert the result of a shard's `batch`, or an entry of a checkpoint."""
        return cls(
            samples=[key if type(key) is Key else Key(*key) for key in values["rows"]],
            recent=values.get("from_now", 0),
            size_bytes=int(values.get("bytes", 0)),
            by_reference=bool(values.get("by_reference")),
            digest=values.get("digest", ""),
            moments=values.get("moments"),
        )

    def to_mapping(self) -> dict[str, Any]:
        """Return the entry for a checkpoint."""
        values: dict[str, Any] = {
            "rows": self.samples,
            "from_now": self.recent,
            "bytes": self.size_bytes,
        }
        if self.by_reference:
            values["by_reference"] = True
        if self.digest:
            values["digest"] = self.digest
        if self.moments is not None:
            values["moments"] = self.moments
        return values


@dataclass
class FillReport:
    """The state of a shard after it has received or lost samples.

    Attributes:
        recent: The number of samples in its recent buffer.
        reservoir: The number in its reservoir.
        seen: The number that it has received in total.
        evicted_unseen: Those that have just left it without ever being drawn.
        refused: Those that it did not accept or has lost, each with the reason.
        by_reference: Whether it holds references to stored frames.
        ages: The fields of a `replay/ages` event, if one is due.
    """

    recent: int
    reservoir: int
    seen: int
    evicted_unseen: Sequence[Key]
    refused: Sequence[tuple[Key, str]]
    by_reference: bool
    ages: Mapping[str, Any] | None

    @classmethod
    def from_mapping(cls, values: Mapping[str, Any]) -> FillReport:
        """Convert the result of a shard's `insert` or `discard_lost`."""
        return cls(
            recent=values["now"],
            reservoir=values["reservoir"],
            seen=values["seen"],
            evicted_unseen=[Key(*key) for key in values["evicted_unseen"]],
            refused=[(Key(*key), why) for key, why in values["refused"]],
            by_reference=bool(values.get("by_reference")),
            ages=values.get("ages"),
        )


ShardResult = FillReport | list[BatchManifest] | PayloadLost


class ShardServer:
    """Holds one replay shard.

    Args:
        make: The shard's class.
        arguments: Its keyword arguments.
    """

    def __init__(self, make: Callable[..., Any], arguments: Mapping[str, Any]) -> None:
        self.shard = make(**arguments)
        self._part = arguments.get("part")

    def serve(
        self,
        orders: Sequence[DrawOrder | None],
        losses: Mapping[int, Sequence[BatchLoss]],
        *samples: Sequence[Sample],
    ) -> tuple[tuple[ShardResult, ...], tuple[Any, ...]]:
        """Insert and draw, in the given order.

        Args:
            orders: A draw, or None to insert the next of `samples`.
            losses: Those to learn from before a step is drawn, by step.
            *samples: For each insertion.

        Returns:
            One result per order, and the micro-batches of all draws that succeeded.
        """
        results: list[ShardResult] = []
        batches: list[Any] = []
        insertions = iter(samples)
        for order in orders:
            try:
                if order is None:
                    results.append(FillReport.from_mapping(self.shard.insert(next(insertions))))
                    continue
                drawn = [self._draw(step, order, losses) for step in order.steps]
            except PayloadLost as e:
                results.append(e)
                continue
            results.append([BatchManifest.from_mapping(manifest) for manifest, _ in drawn])
            batches += [batch for _, batch in drawn]
        return tuple(results), tuple(batches)  # Ray would serialise a list item by item

    def discard_lost(self) -> FillReport:
        """Remove the samples whose frames were lost."""
        return FillReport.from_mapping(self.shard.discard_lost())

    def state(self) -> Any:
        """Return the shard's contents as arrays by name."""
        return self.shard.state()

    def search(self, search: Callable[[Mapping[str, Array]], Any]) -> Any:
        """Return what a function finds in the shard's `state`."""
        return search(self.shard.state())

    def load_state(self, state: Mapping[str, Array]) -> None:
        """Restore a `state`."""
        self.shard.load_state(state)

    def revisit(self, state: Mapping[str, Array]) -> None:
        """Receive an earlier `state`, and do nothing; see `ShardSupervisor.call`."""

    def _draw(self, step: int, order: DrawOrder, losses: Mapping[int, Sequence[BatchLoss]]) -> Any:
        moments = order.moments
        if self._part in order.resting.get(step, ()):
            return {"rows": []}, None
        if step in losses:  # only shards with a loss-based policy need to take them
            return self.shard.batch(step, moments, losses[step])
        return self.shard.batch(step, moments)

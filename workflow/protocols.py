"""All seams of Billow on one page. (The learners' inner seams: learners/protocols.py.)

A plug-in is a frozen dataclass or a pure function that fits one of these: picklable, comparable,
printed into the manifest. A config names it by dotted path; `workflow` imports no plug-in package.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol, runtime_checkable

import numpy as np

from workflow.ranges import Draw
from workflow.types import (
    Array,
    Batch,
    Box,
    Dropped,
    Frame,
    Gradient,
    Hosting,
    Missed,
    Sample,
    Series,
    StreamState,
    Update,
)

# ---------------------------------------------------------------- where frames come from


@runtime_checkable
class Producer(Protocol):
    """A simulation, or a recording of one.

    Optional, for `billow simulate`: `outputs`, the sized sequence of its iterations, and
    `cold_growth_rate(k)`, the linear theory of a wave of k [1/m] along x [1/s]. Optional, for
    `billow check`: `iteration_bytes()`, the most that an iteration takes in memory.
    """

    def offers(self) -> tuple[str, ...]:
        """Names of the records that every iteration has: "e/momentum", "e/weighting", "E", ..."""
        ...

    def series(self) -> Series:
        """What holds for all iterations."""
        ...

    def boxes(self) -> int:
        """How many boxes an iteration has."""
        ...

    def iterations(self, seed: int, *, hosting: Hosting) -> Iterator[tuple[Frame, ...]]:
        """Yield every output iteration as its frames, one per box, in order of box index.

        The frames' arrays are valid until the next one is asked for. The same seed gives
        the same numbers for both hostings. A lost rank raises NodeLost.
        """
        ...


# ---------------------------------------------------------------- how frames travel


@runtime_checkable
class StreamWriter(Protocol):
    """The producer's end of a stream. One iteration is put whole."""

    def put(self, frames: Sequence[Frame]) -> None:
        """Publish one iteration; waits while the queue is full and the policy is to block."""
        ...

    def missed(self) -> Sequence[Missed]:
        """Iterations that no reader gets, and why; each is told once."""
        ...

    def stop_waiting(self) -> None:
        """Wait for no reader that is not there; may be called by a signal handler."""
        ...

    def close(self) -> None:
        """Say goodbye: readers then see ENDED. Never called by a producer that failed."""
        ...

    def abandon(self) -> None:
        """Leave without a goodbye: readers then see PRODUCER_LOST."""
        ...

    def stats(self) -> Mapping[str, float]:
        """Counters: iterations, bytes, blocked_s (time spent waiting for readers), ..."""
        ...


class Arrival(Protocol):
    """One iteration that a reader holds open: its metadata, and the boxes' data on request.

    Optional: `series()`, what holds for all iterations, or None.
    """

    iteration: int
    time_s: float
    dt_s: float
    boxes: tuple[Box, ...]

    def offers(self) -> tuple[str, ...]:
        """Names of the records that this very iteration has."""
        ...

    def size(self) -> int:
        """Bytes of all that it publishes; known from metadata, without a transfer."""
        ...

    def read(
        self, boxes: Sequence[Box], records: Sequence[str], draw: Draw | None = None
    ) -> list[Frame | Dropped]:
        """The named records of some boxes, copied out; data moves only for these.

        Of a species only the particles that `draw` names, the same of all its records.
        A record that this iteration does not have gives Dropped, reason "missing: <record>".
        Raises StreamBroken when the producer dies meanwhile.
        """
        ...

    def release(self) -> None:
        """Close the iteration at once: the simulation may go on."""
        ...


@runtime_checkable
class StreamReader(Protocol):
    """A consumer's end of a stream. Never blocks, never computes."""

    name: str

    def poll(self) -> Arrival | None:
        """The next iteration if one is there; the state says what None means."""
        ...

    def state(self) -> StreamState:
        """RUNNING, STALLED, ENDED or PRODUCER_LOST, after the last poll."""
        ...

    def close(self) -> None:
        """Leave the stream."""
        ...

    def stats(self) -> Mapping[str, float]:
        """Counters: iterations, bytes_read, gaps, last_iteration, ..."""
        ...


@runtime_checkable
class Assignment(Protocol):
    """Who reads which boxes of an iteration; plug-ins: workflow/ingest/assignments.py.

    Pure, and independent of the order of what it is given: who deals the same boxes to the same
    readers in the same iteration deals the same.
    """

    def deal(
        self, boxes: Sequence[Box], readers: Mapping[str, str | None], *, iteration: int
    ) -> Mapping[str, Sequence[Box]]:
        """Boxes of each reader (name -> host, None: not known): each box once, or all to all.

        `Box.particles` is known without any transfer of data, or None. DataError without a reader.
        """
        ...


class Survey(Protocol):
    """Looks at iterations that somebody holds open anyway, for who watches the run."""

    def look(self, arrival: Arrival) -> Sequence[Frame]:
        """Copy out what is wanted of this iteration, if anything; it is released by the caller.

        Returns the copies, whose size the ledger counts as read.
        """
        ...

    def told(self) -> Sequence[tuple[str, Mapping[str, Any]]]:
        """What was found since, as events of the journal: names and fields."""
        ...


# ---------------------------------------------------------------- frames -> samples


@runtime_checkable
class Transform(Protocol):
    """One stage of the chain in transit. The arrays that the chain makes become the Sample."""

    def needs(self) -> tuple[str, ...]:
        """Records that must be in the stream: "e/momentum", ... (not what earlier stages make)."""
        ...

    def makes(self) -> Mapping[str, tuple[int, ...]]:
        """Arrays that this stage adds for the sample, with their shapes.

        An axis of -1 is as long as the stage's `species` is by then; see workflow/ingest/chain.py,
        also for the optional methods `fixes()`, `selects(box)` and `reads()`. Optional, too:
        `units() -> {array: text}`, what its numbers are, for who uses the trained model.
        """
        ...

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame | Dropped:
        """The frame with what this stage did to it, or why it was set aside."""
        ...


@runtime_checkable
class Normaliser(Protocol):
    """Running statistics of samples: measured in transit, merged in order, applied to batches.

    `Moments` are arrays by name, so that they travel and are kept like any other state.
    """

    def measure(self, sample: Sample) -> Mapping[str, Array]:
        """Moments of one sample; made inside a transform actor."""
        ...

    def merge(self, old: Mapping[str, Array], new: Mapping[str, Array]) -> Mapping[str, Array]:
        """Moments of both together ({} is the empty set)."""
        ...

    def normalise(self, name: str, stacked: Array, moments: Mapping[str, Array]) -> Array:
        """One stacked array (rows, ...) of a batch, normalised."""
        ...

    def denormalise(self, name: str, stacked: Array, moments: Mapping[str, Array]) -> Array:
        """The way back."""
        ...


# ---------------------------------------------------------------- the run graph


class ReplayShard(Protocol):
    """Serves one part of every training batch, from a now-buffer and a reservoir."""

    def insert(self, samples: Sequence[Sample]) -> Mapping[str, Any]:
        """Take new samples in this order; returns fill counters and the keys evicted unseen."""
        ...

    def batch(self, step: int, moments: Mapping[str, Array]) -> tuple[Mapping[str, Any], Batch]:
        """Part of training step `step`: a pure function of (seed, step, contents).

        Returns (manifest, batch); the manifest has rows, from_now, bytes. Where a choice of
        replay has a `lag`, a third argument has [(rows, loss), ...] of the batch so long ago.
        """
        ...


class Learner(Protocol):
    """Weights and optimizer; holds no samples, so any learner can take any part."""

    def gradient(self, batch: Batch) -> tuple[Mapping[str, Any], Gradient]:
        """Returns (receipt, offer); the receipt has learner, step, part, loss terms, busy_s.

        One that takes a further argument `name` can make the offer of another learner, which has
        died or is late: it goes by that name.
        """
        ...

    def apply(self, update: Update) -> Mapping[str, Any]:
        """Apply one update (nothing when its values are None); returns step and digest."""
        ...

    def evaluate_windows(
        self,
        windows: Mapping[str, Mapping[str, Array]],
        state: Mapping[str, Array] | None = None,
    ) -> Mapping[str, Any]:
        """On normalised held-out arrays by window, with own weights or those of `state`: `losses`,
        the loss terms by window, `rows` by window, and `busy_s`.

        No random draws: the same arrays and weights give the same bits.
        """
        ...

    def state(self) -> Mapping[str, Array]:
        """Weights ("weights/...") and optimizer ("optimizer/...") as arrays."""
        ...

    def load_state(self, state: Mapping[str, Array]) -> str:
        """Take over a peer's state; returns the weights' digest."""
        ...

    def digest(self) -> str:
        """`workflow.digests.digest_of_weights` of its state."""
        ...


class Imagines(Protocol):
    """What a learner may have besides; without it a run has no pictures of what it has learnt."""

    def imagine(self, arrays: Mapping[str, Array]) -> Mapping[str, Any]:
        """Particles as the model has them, in place of those in normalised arrays: `clouds`, which
        `array` they stand for, and `way`; only `way`, in words, if it makes none."""
        ...


class Rule(Protocol):
    """(k, d) offers -> (d,) update; pure."""

    def __call__(self, offers: Array) -> Array: ...


@runtime_checkable
class Weighing(Protocol):
    """A rule whose update is a weighted sum of the offers; several reducers can share its work."""

    def weights(self, gram: Array) -> Array:
        """Weights (k,) for offers with these scalar products (k, k), as seen from amidst them.

        DataError with too few offers.
        """
        ...


@runtime_checkable
class Compression(Protocol):
    """What several reducers leave out of the sums that they send each other."""

    def compress(
        self, values: Array, memory: Mapping[str, Array], *, step: int
    ) -> tuple[Array, Mapping[str, Array]]:
        """Ascending places of the values (d,) that travel, and what to remember for the next step.

        `memory` is {} at first. What it has under "left" is added to the next values.
        """
        ...


class Attack(Protocol):
    """What a lying learner sends instead of its gradient; for experiments.

    Optional, before it computes one: `misread(arrays)`, what it takes the arrays of a batch for,
    and `weights(state, *, step)`, the weights ("weights/...") that it computes with.
    """

    def __call__(self, values: Array, *, step: int, rng: np.random.Generator) -> Array: ...


class Collusion(Protocol):
    """What liars send who see all honest offers of a step and know the rule; for experiments.

    No learner of a run sees them: these work on offers at hand (`learners.collusion:apply_attack`).
    """

    def lie(self, honest: Array, *, liars: int, rule: Rule) -> Array:
        """(d,), which all `liars` send, for honest offers (h, d)."""
        ...

"""Interfaces of Billow's plug-ins. See also `learners.protocols` and `workflow.protocols`.

A plug-in is a frozen dataclass or a pure function that satisfies one of these protocols, so it can
be pickled, compared and recorded in the run manifest. A config names it as `use:
package.module:Name`.

In shapes, d is the number of model parameters and k the number of gradients.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol, runtime_checkable

import numpy as np

from workflow.data.arrays.ranges import Draw
from workflow.data.types import (
    Array,
    Box,
    Dropped,
    Frame,
    Hosting,
    Key,
    Missed,
    Sample,
    Series,
    StreamState,
)

SELF_CHECK = "self_check"  # an optional method of learners, and the key of its result
LAST_STEP = "optimizer/last_step"  # in a learner's state: the training step of its last update


@runtime_checkable
class Producer(Protocol):
    """A simulation, or a recording of one.

    Optional members:
        outputs: Sized sequence of the output iterations. Used by `billow simulate`.
        cold_growth_rate(k): Growth rate [1/s] from linear theory, for wavenumber k [1/m] along x.
            Used by `billow simulate`.
        iteration_bytes(): Maximum size of one iteration in memory. Used by `billow check`.
    """

    def offers(self) -> tuple[str, ...]:
        """Return the records available in every iteration, such as "e/momentum" or "E"."""
        ...

    def series(self) -> Series:
        """Return the metadata shared by all iterations."""
        ...

    def boxes(self) -> int:
        """Return the number of boxes per iteration."""
        ...

    def iterations(self, seed: int, *, hosting: Hosting) -> Iterator[tuple[Frame, ...]]:
        """Run the simulation and yield its output iterations.

        Args:
            seed: Random seed. The same seed must give the same data for either `hosting`.
            hosting: Whether ranks run in the calling thread or in separate processes.

        Yields:
            One frame per box, ordered by box index. The arrays are valid only until the next
                iteration is requested.

        Raises:
            NodeLost: A rank died.
        """
        ...


@runtime_checkable
class StreamWriter(Protocol):
    """The producer's end of a stream. Each iteration is published as a unit."""

    def put(self, frames: Sequence[Frame]) -> None:
        """Publish one iteration, waiting if the queue is full and the policy is to block.

        Args:
            frames: The iteration's frames, one per box.
        """
        ...

    def missed(self) -> Sequence[Missed]:
        """Return the iterations that no reader will receive. Each is reported only once."""
        ...

    def stop_waiting(self) -> None:
        """Stop waiting for absent readers. Safe to call from a signal handler."""
        ...

    def close(self) -> None:
        """End the stream normally; readers see ENDED. A failed producer must not call this."""
        ...

    def abandon(self) -> None:
        """Leave the stream without ending it; readers see PRODUCER_LOST."""
        ...

    def stats(self) -> Mapping[str, float]:
        """Return counters such as `iterations`, `bytes` and `blocked_s` (waiting for readers)."""
        ...


class Arrival(Protocol):
    """An iteration held open by a reader. Its data is transferred only on request.

    The optional method `series()` returns the `Series` metadata, or None. Call it before `release`.

    Attributes:
        iteration: The iteration number.
        time_s: Simulation time [s].
        dt_s: Simulation time step [s].
        boxes: The boxes that can be read.
    """

    iteration: int
    time_s: float
    dt_s: float
    boxes: tuple[Box, ...]

    def offers(self) -> tuple[str, ...]:
        """Return the names of the records available in this iteration."""
        ...

    def size(self) -> int:
        """Return the iteration's total size in bytes, from metadata alone."""
        ...

    def read(
        self, boxes: Sequence[Box], records: Sequence[str], draw: Draw | None = None
    ) -> list[Frame | Dropped]:
        """Copy records out of the stream, transferring only the requested data.

        Args:
            boxes: The boxes to read.
            records: Record names, such as "e/momentum".
            draw: Selects the particle ranges to read, which apply to all records of a species. None
                reads every particle.

        Returns:
            A `Frame` per box, or `Dropped` with the reason "missing: <record>" if the iteration
                lacks a record.

        Raises:
            StreamBroken: The producer died during the read.
        """
        ...

    def release(self) -> None:
        """Close the iteration immediately, so that the simulation can continue."""
        ...


@runtime_checkable
class StreamReader(Protocol):
    """A consumer's end of a stream. It never blocks and does not process the data."""

    name: str

    def poll(self) -> Arrival | None:
        """Return the next iteration, or None if there is none; `state` then tells why."""
        ...

    def state(self) -> StreamState:
        """Return the state of the stream as of the last `poll`."""
        ...

    def close(self) -> None:
        """Disconnect from the stream."""
        ...

    def stats(self) -> Mapping[str, float]:
        """Return counters such as `iterations`, `bytes_read`, `gaps` and `last_iteration`."""
        ...


@runtime_checkable
class Assignment(Protocol):
    """A strategy for assigning the boxes of an iteration to readers.

    The result must depend only on the arguments, and not on the order of boxes or readers. Built-in
    strategies are in `workflow.ingest.assignments`.
    """

    def deal(
        self, boxes: Sequence[Box], readers: Mapping[str, str | None], *, iteration: int
    ) -> Mapping[str, Sequence[Box]]:
        """Assign each box to exactly one reader, or every box to every reader.

        Args:
            boxes: The iteration's boxes. `Box.particles` comes from metadata and may be None.
            readers: Host of each reader by name; None if the host is unknown.
            iteration: The iteration number.

        Returns:
            The boxes to read, by reader name.

        Raises:
            DataError: There are no readers.
        """
        ...


class Survey(Protocol):
    """Collects monitoring data from iterations that a reader already has open."""

    def look(self, arrival: Arrival) -> Sequence[Frame]:
        """Copy any data needed from an iteration. The caller releases the iteration.

        Returns:
            The copied frames. The ledger counts their size as bytes read.
        """
        ...

    def events(self) -> Sequence[tuple[str, Mapping[str, Any]]]:
        """Return the results since the last call, as (name, fields) journal events."""
        ...


@runtime_checkable
class Transform(Protocol):
    """One stage of the transform chain. The arrays that the stages produce form the `Sample`.

    Its optional members are the protocols of `workflow.data.abilities.transform_abilities`.
    """

    def needs(self) -> tuple[str, ...]:
        """Return the stream records required, such as "e/momentum"; omit earlier outputs."""
        ...

    def makes(self) -> Mapping[str, tuple[int | None, ...] | None]:
        """Return the shapes of the arrays that this stage adds to the sample, by name.

        An axis of -1 stands for the particle count of the stage's `species`, which an earlier stage
        must fix. None, for an axis or a whole shape, leaves it to the data.
        """
        ...

    def apply(self, frame: Frame, rng: np.random.Generator) -> Frame | Dropped:
        """Transform one frame.

        Args:
            frame: The output of the previous stage. Its arrays are read-only.
            rng: The generator to use for all random draws.

        Returns:
            The transformed frame, or `Dropped` with the reason for discarding it.
        """
        ...


@runtime_checkable
class Normaliser(Protocol):
    """Normalises batches using running statistics (moments) of the samples.

    Moments are measured in transform actors and merged in a fixed order. They are named arrays, so
    they can be transferred and checkpointed like any other state. Optional members are in
    `workflow.data.abilities.transform_abilities`.
    """

    def measure(self, sample: Sample) -> Mapping[str, Array]:
        """Return the moments of one sample. Runs in a transform actor."""
        ...

    def merge(self, old: Mapping[str, Array], new: Mapping[str, Array]) -> Mapping[str, Array]:
        """Return the combined moments of two sets of samples; {} represents the empty set."""
        ...

    def normalise(self, name: str, stacked: Array, moments: Mapping[str, Array]) -> Array:
        """Return a normalised array of the same shape.

        Args:
            name: The array's name in the sample.
            stacked: Raw values of shape (samples, ...).
            moments: Statistics returned by `merge`.
        """
        ...

    def denormalise(self, name: str, stacked: Array, moments: Mapping[str, Array]) -> Array:
        """Invert `normalise` for an array of shape (samples, ...)."""
        ...


BatchLoss = tuple[Sequence[Key], float]  # the samples of an earlier micro-batch, and its loss


class Imagines(Protocol):
    """Optional learner interface, required for previews of the model's output."""

    def imagine(self, arrays: Mapping[str, Array]) -> Mapping[str, Any]:
        """Generate the model's version of the particles in some samples.

        Args:
            arrays: Normalised arrays of shape (batch, ...).

        Returns:
            `clouds`, normalised particles of shape (batch, points, features); `array`, the name of
                the corresponding input; and `way`, a description of how they were generated. If the
                model generates no particles, only `way`, giving the reason. An optional `copied`
                says that the clouds have their mean and spread from the input.
        """
        ...


class Rule(Protocol):
    """An aggregation rule: a pure function from (k, d) gradients to a (d,) update."""

    def __call__(self, gradients: Array, /) -> Array: ...


@runtime_checkable
class Weighing(Protocol):
    """A rule that returns a weighted sum of the gradients, and can therefore be sharded."""

    def weights(self, gram: Array) -> Array:
        """Return the (k,) weights of the gradients.

        Args:
            gram: The (k, k) inner products of the centred gradients.

        Raises:
            DataError: There are too few gradients for this rule.
        """
        ...


@runtime_checkable
class Compression(Protocol):
    """Sparsifies the partial sums that sharded reducers exchange."""

    def compress(
        self, values: Array, memory: Mapping[str, Array], *, step: int
    ) -> tuple[Array, Mapping[str, Array]]:
        """Select the values to send.

        Args:
            values: A partial sum of shape (d,).
            memory: The state returned at the previous step; initially {}.
            step: The training step.

        Returns:
            The ascending indices of the values to send, and the new state. The state's "left"
                array, if any, is added to the next step's values (error feedback).
        """
        ...


class Attack(Protocol):
    """Simulates a Byzantine worker by mapping its (d,) gradient to the values that it sends.

    Optional methods, called before the gradient is computed:
        misread(arrays): Return the arrays to use instead of the micro-batch's.
        weights(state, *, step): Return the weights ("weights/...") to compute with.
    """

    def __call__(self, values: Array, *, step: int, rng: np.random.Generator) -> Array: ...


class Collusion(Protocol):
    """A simulated attack by Byzantine workers that know the rule and all honest gradients.

    Learners in a run never see each other's gradients, so these attacks are applied to collected
    gradients with `learners.collusion.apply_attack`.
    """

    def lie(self, honest: Array, *, max_byzantine: int, rule: Rule) -> Array:
        """Return the (d,) vector that every Byzantine worker sends.

        Args:
            honest: The honest gradients, of shape (h, d).
            max_byzantine: The number of Byzantine workers.
            rule: The aggregation rule under attack.
        """
        ...

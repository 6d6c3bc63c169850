"""The baseline that looks a cloud up in the training data, by the nearest spectra.

Each replay shard searches its own samples, and the driver joins what they find.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import numpy as np

from workflow.runtime.dispatcher import UNLIMITED, Dispatcher
from workflow.runtime.executor import ActorFuture, ActorHandle, Executor, gather_results
from workflow.scoring.scores import NEIGHBOURS, best_neighbour_count, quantiles
from workflow.training.validation.scoring import Arrays, Normalisation
from workflow.types import Array

NAME = "nearest spectrum"
MAX_SHARDS = 16  # that are searched


@dataclass(frozen=True)
class Neighbours:
    """What one shard has found.

    Attributes:
        distances: Those of each query's nearest samples, (queries, neighbours).
        rows: Their places in `quantiles`, in the same shape.
        quantiles: Of the scored column of those samples, (samples, levels).
        truth: The same of the queries.
    """

    distances: Array
    rows: Array
    quantiles: Array
    truth: Array


Found = Mapping[int, Any]  # by shard


class Search(Protocol):
    """Is called with the state of each shard, and scores a baseline from the results."""

    def __call__(self, state: Mapping[str, Array]) -> Any: ...
    def score(self, found: Sequence[Any]) -> dict[str, float]: ...


@dataclass(frozen=True)
class NeighbourSearch:
    """Finds the training samples whose normalised `spectra` are closest to those of `samples`."""

    samples: Sequence[Arrays]
    normalisation: Normalisation
    cloud: str
    column: int
    spectra: Sequence[str]

    def __call__(self, state: Mapping[str, Array]) -> Neighbours | None:
        """Search the state of a replay shard. Return None if it has no such samples."""
        if any(f"data/{name}" not in state for name in (self.cloud, *self.spectra)):
            return None
        clouds = state[f"data/{self.cloud}"]
        if not len(clouds):
            return None
        known = self._features({name: np.asarray(state[f"data/{name}"]) for name in self.spectra})
        wanted = self._features({n: np.stack([s[n] for s in self.samples]) for n in self.spectra})
        distances = np.stack([np.square(known - query).sum(axis=1) for query in wanted])
        nearest = np.argsort(distances, axis=1, kind="stable")[:, :NEIGHBOURS]
        found, rows = np.unique(nearest, return_inverse=True)
        return Neighbours(
            distances=np.take_along_axis(distances, nearest, axis=1),
            rows=rows.reshape(nearest.shape),
            quantiles=self._quantiles([clouds[row] for row in found.tolist()]),
            truth=self._quantiles([sample[self.cloud] for sample in self.samples]),
        )

    def score(self, found: Sequence[Neighbours | None]) -> dict[str, float]:
        return neighbour_score(found)

    def _features(self, raw: Arrays) -> Array:
        parts = [self.normalisation.normalise(name, array) for name, array in raw.items()]
        return np.hstack([part.reshape(len(part), -1) for part in parts]).astype(np.float64)

    def _quantiles(self, clouds: Sequence[Array]) -> Array:
        columns = [np.asarray(cloud)[:, self.column] for cloud in clouds]
        return quantiles(np.stack(columns)).astype(np.float32)


def neighbour_score(found: Sequence[Neighbours | None]) -> dict[str, float]:
    """Return the baseline's CRPS by its name, or {} if no shard has found anything."""
    parts = [part for part in found if part is not None]
    if not parts:
        return {}
    firsts = np.cumsum([0, *(len(part.quantiles) for part in parts)])
    rows = np.hstack([part.rows + first for part, first in zip(parts, firsts, strict=False)])
    distances = np.hstack([part.distances for part in parts])
    nearest = np.argsort(distances, axis=1, kind="stable")[:, :NEIGHBOURS]
    known = np.concatenate([part.quantiles for part in parts])
    draws = known[np.take_along_axis(rows, nearest, axis=1).T]
    return {NAME: best_neighbour_count(draws, parts[0].truth)[1]}


class ReplaySearch:
    """Sends searches to a run's replay shards. A server that fails only costs its own samples."""

    def __init__(
        self, executor: Executor, dispatcher: Dispatcher, shards: Callable[[], list[ActorHandle]]
    ) -> None:
        self._executor = executor
        self._dispatcher = dispatcher
        self._shards = shards

    def start(self, search: Search, take: Callable[[dict[str, float]], None]) -> None:
        """Pass its score to `take` once all shards have replied."""
        calls = self._calls(search)
        found: dict[str, Found] = {}

        def collect(name: str, result: Found | Exception) -> None:
            found[name] = {} if isinstance(result, Exception) else result
            if len(found) == len(calls):
                take(_score(search, found.values()))

        for name, call in calls.items():
            handle = partial(collect, name)
            # Nothing waits for a search, and the server's next draw has a deadline.
            self._dispatcher.expect(call, handle, handle, UNLIMITED, raised=handle)

    def wait_for(self, search: Search) -> dict[str, float]:
        """Return its score."""
        return _score(search, gather_results(self._executor, self._calls(search)).values())

    def _calls(self, search: Search) -> dict[str, ActorFuture]:
        request = self._executor.keep(search)
        servers = dict.fromkeys(self._shards()[:MAX_SHARDS])
        return {
            one.name: self._executor.call(one, "search", request, MAX_SHARDS) for one in servers
        }


def _score(search: Search, by_server: Iterable[Found]) -> dict[str, float]:
    by_shard = {part: one for found in by_server for part, one in found.items()}
    return search.score([by_shard[part] for part in sorted(by_shard)])

"""The baseline that looks a cloud up in the training data, by the nearest spectra.

Each replay shard searches its own samples, and the driver joins what they find. An earlier round
fetches the training spectra on which k is chosen, since their neighbours may be in any shard.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol

import numpy as np

from workflow.data.abilities.transform_abilities import Reflects
from workflow.data.types import Array
from workflow.runtime.dispatcher import UNLIMITED, Dispatcher
from workflow.runtime.executor import ActorFuture, ActorHandle, Executor, gather_results
from workflow.scoring import lookup
from workflow.scoring.distributions import quantiles
from workflow.training.validation.scoring import Arrays, Normalisation

NAME = "nearest spectrum"
MAX_SHARDS = 16  # that are searched


@dataclass(frozen=True)
class Neighbours:
    """What one shard has found.

    Attributes:
        distances: Those of each query's nearest samples, (queries, neighbours). The held-out
            queries come first, and then the trials.
        rows: Their places in `quantiles`, in the same shape.
        quantiles: Of the scored column of those samples, (samples, levels).
        truth: The same of the held-out queries.
    """

    distances: Array
    rows: Array
    quantiles: Array
    truth: Array


Found = Mapping[int, Any]  # by shard


class Search(Protocol):
    """Is called with the state of each shard. The results give a score, or the next round."""

    def __call__(self, state: Mapping[str, Array]) -> Any: ...
    def score(self, found: Sequence[Any]) -> dict[str, float] | Search: ...


@dataclass(frozen=True)
class NeighbourSearch:
    """Finds the training samples whose normalised `spectra` are closest to those of `samples`."""

    samples: Sequence[Arrays]
    normalisation: Normalisation
    cloud: str
    column: int
    spectra: Sequence[str]
    mirrors: Sequence[Reflects] = ()
    trials: Sequence[Arrays] = ()  # see `TrialSearch`

    def __call__(self, state: Mapping[str, Array]) -> Neighbours | None:
        """Search the state of a replay shard. Return None if it has no such samples."""
        if any(f"data/{name}" not in state for name in (self.cloud, *self.spectra)):
            return None
        clouds = state[f"data/{self.cloud}"]
        if not len(clouds):
            return None
        known = lookup.LookUp(
            {name: np.asarray(state[f"data/{name}"]) for name in self.spectra},
            clouds,
            name=self.cloud,
            normalise=self.normalisation.normalise,
            mirrors=self.mirrors,
        )
        queries = [*self.samples, *self.trials]
        wanted = {name: np.stack([one[name] for one in queries]) for name in self.spectra}
        nearest, distances = known.nearest(wanted)
        found, rows = np.unique(nearest, return_inverse=True)
        return Neighbours(
            distances=distances,
            rows=rows.reshape(nearest.shape),
            quantiles=self._quantiles([known.cloud(row) for row in found.tolist()]),
            truth=self._quantiles([sample[self.cloud] for sample in self.samples]),
        )

    def score(self, found: Sequence[Neighbours | None]) -> dict[str, float]:
        return neighbour_score(found)

    def _quantiles(self, clouds: Sequence[Array]) -> Array:
        columns = [np.asarray(cloud)[:, self.column] for cloud in clouds]
        return quantiles(np.stack(columns)).astype(np.float32)


@dataclass(frozen=True)
class TrialSearch:
    """The round before `search`, which gives it the spectra of some training samples."""

    search: NeighbourSearch

    def __call__(self, state: Mapping[str, Array]) -> list[Arrays]:
        spectra = {name: state.get(f"data/{name}", ()) for name in self.search.spectra}
        rows = lookup.trial_rows(spectra[self.search.spectra[0]])
        return [{name: np.array(array[row]) for name, array in spectra.items()} for row in rows]

    def score(self, found: Sequence[list[Arrays]]) -> dict[str, float] | Search:
        offered = [one for part in found for one in part]
        rows = lookup.trial_rows(one[self.search.spectra[0]] for one in offered)
        trials = [offered[row] for row in rows]
        return replace(self.search, trials=trials) if trials else {}


def neighbour_score(found: Sequence[Neighbours | None]) -> dict[str, float]:
    """Return the baseline's CRPS by its name, or {} if no shard has found anything."""
    parts = [part for part in found if part is not None]
    if not parts:
        return {}
    firsts = np.cumsum([0, *(len(part.quantiles) for part in parts)])
    rows = np.hstack([part.rows + first for part, first in zip(parts, firsts, strict=False)])
    distances = np.hstack([part.distances for part in parts])
    nearest = np.argsort(distances, axis=1, kind="stable")[:, : lookup.NEEDED]
    truth = parts[0].truth
    held_out, trials = np.split(np.take_along_axis(rows, nearest, axis=1), [len(truth)])
    known = np.concatenate([part.quantiles for part in parts])
    count = lookup.best_count(known, trials)
    return {NAME: lookup.lookup_crps(known[held_out.T], truth, count)}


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
            if len(found) < len(calls):
                return
            outcome = _score(search, found.values())
            if isinstance(outcome, dict):
                take(outcome)
            else:
                self.start(outcome, take)

        for name, call in calls.items():
            handle = partial(collect, name)
            # Nothing waits for a search, and the server's next draw has a deadline.
            self._dispatcher.expect(call, handle, handle, UNLIMITED, raised=handle)

    def wait_for(self, search: Search) -> dict[str, float]:
        """Return its score."""
        outcome = _score(search, gather_results(self._executor, self._calls(search)).values())
        return outcome if isinstance(outcome, dict) else self.wait_for(outcome)

    def _calls(self, search: Search) -> dict[str, ActorFuture]:
        request = self._executor.keep(search)
        servers = dict.fromkeys(self._shards()[:MAX_SHARDS])
        return {
            one.name: self._executor.call(one, "search", request, MAX_SHARDS) for one in servers
        }


def _score(search: Search, by_server: Iterable[Found]) -> dict[str, float] | Search:
    by_shard = {part: one for found in by_server for part, one in found.items()}
    return search.score([by_shard[part] for part in sorted(by_shard)])

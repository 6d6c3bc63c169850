"""The normalisation statistics of a run, from those of its samples to those of its model.

Replay reads ahead of the learners, by an amount that depends on timing. A model is therefore
validated, saved and exported with the statistics of its last batch, never with the running ones.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from workflow.data.abilities.transform_abilities import KeepsSteady, supports
from workflow.data.protocols import Normaliser
from workflow.data.types import Array
from workflow.ingest.moments import Moments, SampleMoments, merge_all
from workflow.system.prefixes import under, with_prefixes
from workflow.training.replay.shard_work import PreparedStep

RUNNING, TRAINED = "running", "trained"  # prefixes in the state, besides the numbers of steps


class BatchStatistics:
    """Merges the moments of samples, and derives those that batches are normalised with.

    Args:
        normaliser: Without one, all moments are empty.

    Attributes:
        running: Those of all inserted samples.
        trained: Those of the last finished step; empty before the first.
    """

    def __init__(self, normaliser: Normaliser | None) -> None:
        self._normaliser = normaliser
        self.running: Moments = {}
        self.trained: Moments = {}
        self._drawn: Moments = {}  # those of the newest batch
        self._has_news = False  # samples were added since then

    def start_from(self, moments: Moments) -> None:
        """Continue with the moments of a trained model."""
        self.running = self.trained = self._drawn = moments

    def add(self, samples: SampleMoments) -> None:
        """Include the moments of further training samples."""
        if self._normaliser is not None:
            self.running = merge_all(self._normaliser, self.running, samples)
            self._has_news = True

    def for_batches(self) -> Moments:
        """Return the moments for batches that are drawn now."""
        if self._has_news:
            self._has_news = False
            if self._drawn and supports(self._normaliser, KeepsSteady):
                self._drawn = self._normaliser.steady(self._drawn, self.running)
            else:
                self._drawn = self.running
        return self._drawn

    def state(self, trained: Moments, coming: Sequence[PreparedStep]) -> dict[str, Array]:
        """Return the state for a checkpoint, with the moments of each step at which they change."""
        groups = {RUNNING: self.running, TRAINED: trained}
        previous = trained
        for prepared in coming:
            if prepared.moments and prepared.moments is not previous:
                groups[str(prepared.step)] = previous = prepared.moments
        return with_prefixes(groups)

    def load_state(self, state: Mapping[str, Array], coming: Sequence[PreparedStep] = ()) -> None:
        """Restore a `state`, and give the coming steps their moments."""
        self.running = under(f"{RUNNING}/", state)
        self.trained = self._drawn = under(f"{TRAINED}/", state)
        for prepared in coming:
            prepared.moments = self._drawn = under(f"{prepared.step}/", state) or self._drawn
        self._has_news = True

"""Find the checkpoint with the lowest validation loss, and stop when it no longer improves.

The validation samples and the normalisation change while a stream runs, so losses from different
times cannot be compared. Each new checkpoint is instead compared with the best weights so far on
the same arrays.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from workflow.driver.context import RunContext
from workflow.errors import CheckpointError
from workflow.runtime.executor import ActorFuture, ActorHandle
from workflow.state.checkpoint import BEST, checkpoint_path, read_checkpoint
from workflow.training.validation.validator import EVALUATE
from workflow.types import Array

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Ranking:
    """The entry "best" of checkpoint.json and summary.json.

    Attributes:
        step: Training step of the best checkpoint.
        loss: Its validation loss at the last comparison.
        compared: Training step of the last comparison.
        stale: Comparisons since the best one.
    """

    step: int
    loss: float
    compared: int
    stale: int


class BestCheckpoint:
    """Ranks the checkpoints of a run, continuing from the metadata of the one that it resumed."""

    def __init__(self, run: RunContext, facts: Mapping[str, Any]) -> None:
        self._run = run
        self.ranking = Ranking(**facts[BEST]) if BEST in facts else None
        self._state: Mapping[str, Array] | None = None
        if self.ranking:
            try:
                path = checkpoint_path(run.folder, self.ranking.step)
                self._state = _for_validation(read_checkpoint(path)[0])
            except CheckpointError as e:
                log.warning("The search for the best checkpoint starts again: %s", e)
                self.ranking = None

    def is_new(self, step: int) -> bool:
        """Return whether the weights of a step have yet to be compared."""
        return step > (self.ranking.compared if self.ranking else 0)

    def exhausted(self) -> bool:
        """Return whether validation.patience is used up."""
        patience = self._run.config.validation.patience
        return bool(patience and self.ranking and self.ranking.stale >= patience)

    def request(self, learner: ActorHandle) -> dict[str, ActorFuture]:
        """Ask for the losses of the "new" and the "best" weights on all validation samples."""
        run = self._run
        if not len(run.validator.windows) or not self.is_new(run.training.steps):
            return {}
        windows = run.executor.keep(run.validator.full_request(run.feed.moments))
        validate = partial(run.learners.validate, learner, EVALUATE, kind="all samples")
        calls = {"new": validate(windows)}
        if self._state is not None:
            calls["best"] = validate(windows, run.executor.keep(self._state))
        return calls

    def ranked(self, step: int, calls: Mapping[str, ActorFuture]) -> Ranking | None:
        """Return the ranking after a completed `request`, without adopting it."""
        old = self.ranking
        try:
            results = {
                name: self._run.executor.fetch(call.reference) for name, call in calls.items()
            }
        except Exception:  # the learner group decides whose fault it is
            return old
        losses = {name: result.mean()["total"] for name, result in results.items()}
        losses = {name: loss for name, loss in losses.items() if math.isfinite(loss)}
        if losses.get("new", math.inf) < losses.get("best", math.inf):
            return Ranking(step=step, loss=losses["new"], compared=step, stale=0)
        if old is None or not calls:
            return old
        loss = losses.get("best", old.loss)
        return Ranking(step=old.step, loss=loss, compared=step, stale=old.stale + 1)

    def adopt(self, ranking: Ranking | None, step: int, state: Mapping[str, Array]) -> None:
        """Record the ranking of a checkpoint that was written."""
        self.ranking = ranking
        if ranking and ranking.step == step:
            self._state = _for_validation(state)


def _for_validation(state: Mapping[str, Array]) -> dict[str, Array]:
    return {name: array for name, array in state.items() if not name.startswith("optimizer/")}

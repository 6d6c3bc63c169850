"""Find the checkpoint with the lowest validation loss, and stop when it no longer improves.

The validation samples change while a stream runs, so each new checkpoint is compared with the best
one so far on the same samples. Each has its own statistics. If a model's loss is in their units,
and those have drifted, its score in the comparison with the baselines decides instead.

A run that is stopped also compares its last weights. If it is resumed, it continues from the
ranking before that, so that it ends like a run that was never stopped.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from workflow.config.loader import Config
from workflow.data.plugins import suggest_name
from workflow.data.types import Array
from workflow.errors import CheckpointError, ConfigError
from workflow.runtime.executor import ActorFuture, ActorHandle, Executor
from workflow.state.checkpoint import BEST, REGULAR_BEST, checkpoint_path, read_checkpoint
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.validation.callbacks import CallbackScheduler
from workflow.training.validation.validator import EVALUATE, BestWeights, Validator

log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Ranking:
    """The entry "best" of checkpoint.json and summary.json.

    Attributes:
        step: Training step of the best checkpoint.
        loss: Its validation loss, or `validation.criterion`, at the last comparison.
        compared: Training step of the last comparison.
        stale: Comparisons since the best one.
        criterion: The name of `loss`, if it is not the validation loss.
    """

    step: int
    loss: float
    compared: int
    stale: int
    criterion: str | None = None

    def fields(self) -> dict[str, Any]:
        """Return the JSON values."""
        return {name: value for name, value in vars(self).items() if value is not None}


class BestCheckpoint:
    """Ranks the checkpoints of a run, continuing from the metadata of the one that it resumed."""

    def __init__(
        self,
        config: Config,
        folder: Path,
        facts: Mapping[str, Any],
        *,
        executor: Executor,
        learners: LearnerGroup,
        validator: Validator,
        callbacks: CallbackScheduler,
    ) -> None:
        self._config = config
        self._executor = executor
        self._learners = learners
        self._validator = validator
        self._callbacks = callbacks
        saved = facts.get(REGULAR_BEST, facts.get(BEST))
        self.ranking = Ranking(**saved) if saved else None
        self._criterion = self._config.validation.criterion
        self._state: Mapping[str, Array] | None = None
        self._moments: Mapping[str, Array] = {}
        self._has_drifted = False  # whether the statistics of the compared weights differ
        self._has_warned = False
        self._is_measured = False  # since the run started, so with its data and its criterion
        if self.ranking:
            try:
                path = checkpoint_path(folder, self.ranking.step)
                state, self._moments, _ = read_checkpoint(path)
                self._state = _for_validation(state)
            except CheckpointError as e:
                log.warning("The search for the best checkpoint starts again: %s", e)
                self.ranking = None

    def weights(self) -> BestWeights | None:
        """Return those of the best checkpoint, if there is one."""
        if self.ranking is None or self._state is None:
            return None
        return BestWeights(self.ranking.step, self._state, self._moments)

    def is_new(self, step: int) -> bool:
        """Return whether the weights of a step have yet to be compared."""
        return step > (self.ranking.compared if self.ranking else 0)

    def exhausted(self) -> bool:
        """Return whether validation.patience is used up."""
        patience = self._config.validation.patience
        return bool(patience and self.ranking and self.ranking.stale >= patience)

    def request(
        self, learner: ActorHandle, step: int, moments: Mapping[str, Array]
    ) -> dict[str, ActorFuture]:
        """Ask for the losses of the "new" and the "best" weights on all validation samples."""
        if not len(self._validator.windows) or not self.is_new(step):
            return {}
        windows = self._executor.keep(self._validator.full_request(moments))
        validate = partial(self._learners.validate, learner, EVALUATE, kind="all samples")
        calls = {"new": validate(windows)}
        asks_callbacks = self._criterion and self._callbacks.can_run()
        if asks_callbacks:
            calls["new numbers"] = self._callbacks.run(learner, step, moments)
        if self.ranking is None:
            return calls
        state = self._executor.keep(self._state)
        calls["best"] = validate(
            self._executor.keep(self._validator.full_request(self._moments)), state
        )
        self._has_drifted = self._validator.have_drifted(self._moments, moments)
        if self._has_drifted and not (self._criterion or self._validator.has_scale):
            calls |= self._request_scores(learner, moments, state)
        # Callbacks see physical units, so on a fixed set their numbers stay valid.
        if asks_callbacks and not (self._is_measured and self._validator.windows.is_fixed):
            calls["best numbers"] = self._callbacks.repeat(
                learner, self.ranking.step, self._moments, state
            )
        return calls

    def _request_scores(
        self, learner: ActorHandle, new_moments: Mapping[str, Array], best: Any
    ) -> dict[str, ActorFuture]:
        """Ask for the "new score" and the "best score" in physical units, if the model has one."""
        validator = self._validator
        calls = {}
        for name, moments, state in (
            ("new", new_moments, ()),
            ("best", self._moments, [best]),
        ):
            normalisation = validator.normalisation(moments)
            asked = validator.baselines.request(validator.windows, normalisation, complete=True)
            if asked is None or not validator.baselines.takes_state(asked.method):
                return {}
            request = self._executor.keep(asked)
            calls[f"{name} score"] = self._learners.validate(
                learner, asked.method, request, *state, kind="all scores"
            )
        return calls

    def _comparable(
        self, results: Mapping[str, Any], new: float, best: float
    ) -> tuple[float, float]:
        """Return two numbers on one scale, for the new and the best weights."""
        is_loss = (self._criterion or "total") in results["new"].mean()
        if not (self._has_drifted and is_loss) or results["new"].own_scale:
            return new, best
        if results.get("new score") and results.get("best score"):
            return results["new score"].value, results["best score"].value
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "validation.keep_best compares losses in different units, because the "
                "normalisation has moved. Set transforms.normaliser.freeze_after, or name a "
                "callback's number in validation.criterion."
            )
        return new, best

    def ranked(self, step: int, calls: Mapping[str, ActorFuture]) -> Ranking | None:
        """Return the ranking after a completed `request`, without adopting it.

        Raises:
            ConfigError: Neither the loss nor a callback has the criterion.
        """
        old = self.ranking
        try:
            results = {name: self._executor.fetch(call.reference) for name, call in calls.items()}
        except Exception:  # the learner group decides whose fault it is
            return old
        if not results:
            return old
        criterion = self._criterion or "total"
        numbers = _numbers(results, "new")
        if criterion not in numbers:
            if not self._is_measured and not self._may_come_later(results):
                raise unknown_criterion(criterion, numbers)
            log.warning(
                "validation.criterion: step %d has no number '%s', so it is not ranked.%s",
                *(step, criterion, suggest_name(criterion, numbers)),
            )
            return old
        new = numbers[criterion]
        best = _numbers(results, "best").get(criterion, old.loss) if old else math.nan
        ranking = partial(Ranking, compared=step, criterion=self._criterion)
        own, rival = self._comparable(results, new, best) if old else (new, best)
        if math.isfinite(new) and not (math.isfinite(best) and rival <= own):
            return ranking(step=step, loss=new, stale=0)
        if old is None:
            return None
        loss = best if math.isfinite(best) else old.loss
        return ranking(step=old.step, loss=loss, stale=old.stale + 1)

    def _may_come_later(self, results: Mapping[str, Any]) -> bool:
        """Return whether a callback has failed, or none has returned a number."""
        if not self._config.callbacks:
            return False
        returned = results.get("new numbers")
        return returned is None or bool(returned.errors) or not returned.numbers

    def adopt(
        self,
        ranking: Ranking | None,
        step: int,
        state: Mapping[str, Array],
        moments: Mapping[str, Array],
    ) -> None:
        """Record the ranking of a checkpoint that was written."""
        self._is_measured |= ranking != self.ranking
        self.ranking = ranking
        if ranking and ranking.step == step:
            self._moments = moments
            self._state = _for_validation(state)


def unknown_criterion(criterion: str, numbers: Iterable[str]) -> ConfigError:
    """Return the error for a `validation.criterion` that is not among the numbers."""
    return ConfigError(
        f"validation.criterion: no loss term or callback has the number '{criterion}'."
        f"{suggest_name(criterion, numbers)} A callback that lacks it at some steps must return "
        "NaN for it there."
    )


def _numbers(results: Mapping[str, Any], weights: str) -> dict[str, float]:
    """Return the callbacks' numbers and the loss terms of the "new" or the "best" weights."""
    returned = results.get(f"{weights} numbers")
    return {**(returned.numbers if returned else {}), **results[weights].mean()}


def _for_validation(state: Mapping[str, Array]) -> dict[str, Array]:
    return {name: array for name, array in state.items() if not name.startswith("optimizer/")}

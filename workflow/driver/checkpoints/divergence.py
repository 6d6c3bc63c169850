"""Validate the weights of each checkpoint, and find the last good one of a diverged run."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from workflow.data.abilities.model_abilities import wants_context
from workflow.data.types import Array
from workflow.runtime.executor import ActorFuture, ActorHandle, Executor, gather_results
from workflow.state.checkpoint import (
    DIVERGED,
    WORSENED,
    ends_diverged,
    last_good_checkpoint,
    read_metadata,
    revise_verdict,
)
from workflow.state.divergence import DIVERGED_FACTOR, WORSENED_FACTOR, has_risen
from workflow.training.membership.learner_group import LearnerGroup
from workflow.training.validation.scoring import Terms, WindowLosses
from workflow.training.validation.validator import Validator, share_losses

LOSS = "held_out_loss"  # key of checkpoint.json
AS_TRAINED = "last as trained"  # beside "first" and "last": the latter in the units of training
FAILED_S = 5.0  # timeout for the validation of a run that has failed


class Conditions(NamedTuple):
    """What a loss depends on besides the weights: the validation samples and the statistics."""

    sample_set: int
    moments: Mapping[str, Array]


@dataclass(frozen=True)
class LossCalls:
    """The calls that share the validation of the initial and of the present weights.

    Attributes:
        known_first: In place of `first`, the result of an earlier checkpoint that still holds.
        conditions: Those of the initial loss.
    """

    first: Sequence[ActorFuture] = ()
    last: Sequence[ActorFuture] = ()
    known_first: Terms | None = None
    conditions: Conditions | None = None

    def learners(self) -> set[str]:
        """Return the names of the learners that take part."""
        return {call.node.name for call in (*self.first, *self.last)}

    def results(self, executor: Executor) -> dict[str, Terms]:
        """Return the losses "first", "last" and `AS_TRAINED` of completed calls, or else {}."""

        def joined(calls: Sequence[ActorFuture]) -> WindowLosses:
            return WindowLosses.join([executor.fetch(call.reference) for call in calls])

        if (self.first or self.known_first) and self.last:
            with suppress(Exception):  # an error in the model must not cost the checkpoint
                last = joined(self.last)
                return {
                    "first": self.known_first or joined(self.first).mean(),
                    "last": last.mean(),
                    AS_TRAINED: last.mean_as_trained(),
                }
        return {}


class CheckpointValidation:
    """Has the learners score their weights, and the initial ones on the same samples.

    The initial loss is kept until the samples change or the statistics drift. A model that takes a
    context may weigh its terms by the step, so its initial loss is never kept.
    """

    def __init__(
        self, executor: Executor, learners: LearnerGroup, validator: Validator, model: object
    ) -> None:
        self._executor = executor
        self._learners = learners
        self._validator = validator
        self._keeps_first = not wants_context(model)
        self._first: tuple[Conditions, Terms] | None = None

    def shared(self, source: ActorHandle, step: int, moments: Mapping[str, Array]) -> LossCalls:
        """Divide the work among all learners, sparing the `source`, which copies its state.

        If a periodic validation is due, it supplies the loss of the present weights.
        """
        learners = self._learners
        in_step = [learners.members[name].node for name in learners.in_step()]
        if not in_step:
            return self.alone(source, moments)
        periodic = self._validator.start_if_due(
            self._executor, learners, step, moments, busy=source
        )
        others = [node for node in in_step if node is not source]
        return self._request(others or [source], moments, periodic, self._still_valid(moments))

    def _still_valid(self, moments: Mapping[str, Array]) -> tuple[Conditions, Terms] | None:
        if self._first is None:
            return None
        conditions, _ = self._first
        has_same_samples = conditions.sample_set == self._validator.sample_set()
        if has_same_samples and self._validator.are_comparable(conditions.moments, moments):
            return self._first
        return None

    def verdict(self, calls: LossCalls, folder: Path) -> dict[str, Any]:
        """Return the checkpoint metadata for completed calls, and keep their initial loss."""
        losses = calls.results(self._executor)
        verdict = checkpoint_verdict(losses, folder)
        self._first = None
        if self._keeps_first and calls.conditions and losses and not verdict[DIVERGED]:
            self._first = calls.conditions, losses["first"]
        return verdict

    def alone(self, learner: ActorHandle, moments: Mapping[str, Array]) -> LossCalls:
        """Give all of the work to one learner."""
        return self._request([learner], moments, [])

    def after_failure(self, learner: ActorHandle, moments: Mapping[str, Array]) -> dict[str, Terms]:
        """Wait briefly for the `LossCalls.results` of one learner."""
        calls = self.alone(learner, moments)
        awaited = {str(i): call for i, call in enumerate([*calls.first, *calls.last])}
        answered = gather_results(self._executor, awaited, within_s=FAILED_S)
        return calls.results(self._executor) if len(answered) == len(awaited) else {}

    def _request(
        self,
        nodes: Sequence[ActorHandle],
        moments: Mapping[str, Array],
        periodic: Sequence[ActorFuture],
        known: tuple[Conditions, Terms] | None = None,
    ) -> LossCalls:
        initial = self._learners.initial_state
        if initial is None or not self._validator.can_validate(moments):
            return LossCalls()
        if known and periodic:
            return LossCalls(last=periodic, conditions=known[0], known_first=known[1])
        request = self._validator.periodic_request(moments)
        share = partial(share_losses, self._executor, self._learners, request=request)
        if known:
            return LossCalls(last=share(nodes), conditions=known[0], known_first=known[1])
        return LossCalls(
            first=share(nodes[::-1], state=initial),  # the last ones have the least else to do
            last=periodic or share(nodes),
            conditions=Conditions(self._validator.sample_set(), moments),
        )


def checkpoint_verdict(losses: Mapping[str, Terms], folder: Path) -> dict[str, Any]:
    """Return the metadata for `LossCalls.results` of the newest weights of a run folder.

    Weights that have exploded often collapse to a constant, whose loss is about the initial one. So
    a divergence lasts until the loss is near that of the last good checkpoint again.
    """
    if not losses:
        return {}
    first, last = losses["first"]["total"], losses["last"]["total"]
    exceeds = partial(has_risen, last=last, as_trained=losses[AS_TRAINED]["total"])
    if exceeds(first, factor=DIVERGED_FACTOR):
        return {DIVERGED: True}
    good = last_good_checkpoint(folder) if ends_diverged(folder) else None
    if good and exceeds(read_metadata(good).get(LOSS, first), factor=WORSENED_FACTOR):
        return {DIVERGED: True}
    return {DIVERGED: False, WORSENED: exceeds(first, factor=WORSENED_FACTOR), LOSS: last}


def find_divergence(losses: Mapping[str, Terms], folder: Path, step: int) -> dict[str, Any] | None:
    """Return the summary's `divergence`: the last good checkpoint and a message, or None.

    The final `losses` are on all validation samples, so they overrule the newest checkpoint's
    verdict. If they are unknown, that verdict decides.
    """
    if losses:
        verdict = checkpoint_verdict(losses, folder)
        revise_verdict(folder, step, verdict)
        if not verdict[DIVERGED]:
            return None
        first, last = losses["first"]["total"], losses["last"]["total"]
        change = f"went from {first:.4g} to {last:.4g}"
        if last < DIVERGED_FACTOR * first:
            change = f"exploded, and has only come back to {last:.4g}"
    elif ends_diverged(folder):
        change = "of its checkpoints has exploded"
    else:
        return None
    good = last_good_checkpoint(folder)
    advice = "there is no good checkpoint"
    if good is not None:
        loss = read_metadata(good).get(LOSS, math.nan)
        advice = f"the last good checkpoint is {good.name} (validation loss {loss:.4g})"
    return {
        "last_good_checkpoint": good and good.name,
        "message": f"diverged: the validation loss {change}; {advice}",
    }

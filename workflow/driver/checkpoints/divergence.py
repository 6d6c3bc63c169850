"""Validate the weights of each checkpoint, and find the last good one of a diverged run."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from workflow.driver.context import RunContext
from workflow.runtime.executor import ActorFuture, ActorHandle, Executor, gather_results
from workflow.state.checkpoint import DIVERGED, last_good_checkpoint, read_metadata
from workflow.state.divergence import has_diverged
from workflow.types import Array

LOSS = "held_out_loss"  # key of checkpoint.json
FAILED_S = 5.0  # timeout for the validation of a run that has failed


def request_losses(
    run: RunContext, learner: ActorHandle, moments: Mapping[str, Array] | None = None
) -> dict[str, ActorFuture]:
    """Ask for the held-out losses of the "first" and the "last" weights, if there are samples.

    By default, they are normalised with the latest statistics.
    """
    moments = run.feed.moments if moments is None else moments
    if not run.validator.can_validate(moments) or run.learners.initial_state is None:
        return {}
    windows = run.executor.keep(run.validator.periodic_request(moments))
    return {
        "first": run.learners.validate(
            learner, "evaluate_windows", windows, run.learners.initial_state
        ),
        "last": run.learners.validate(learner, "evaluate_windows", windows),
    }


def checkpoint_verdict(executor: Executor, calls: Mapping[str, ActorFuture]) -> dict[str, Any]:
    """Return the checkpoint metadata for completed `request_losses`; empty if they are unknown."""
    with suppress(Exception):  # an error in the model must not cost the checkpoint
        first, last = (executor.fetch(calls[k].reference).mean() for k in ("first", "last"))
        if has_diverged(first["total"], last["total"]):
            return {DIVERGED: True}
        return {DIVERGED: False, LOSS: last["total"]}
    return {}


def find_divergence(run: RunContext) -> dict[str, Any] | None:
    """Return the summary's `divergence`: the last good checkpoint and a message, or None."""
    losses = run.losses or _losses_after_failure(run)
    if losses.keys() != {"first", "last"}:
        return None
    first = losses["first"]["total"]
    last = losses["last"]["total"]
    if not has_diverged(first, last):
        return None
    good = last_good_checkpoint(run.folder, before=run.training.steps)
    if good is None:
        advice = "there is no good checkpoint"
    else:
        loss = read_metadata(good).get(LOSS)
        measured = "not validated" if loss is None else f"held-out loss {loss:.4g}"
        advice = f"the last good checkpoint is {good.name} ({measured})"
    return {
        "last_good_checkpoint": good and good.name,
        "message": f"diverged: the held-out loss went from {first:.4g} to {last:.4g}; {advice}",
    }


def _losses_after_failure(run: RunContext) -> dict[str, dict[str, float]]:
    """Measure the losses of a run that failed early, perhaps because its gradients overflowed."""
    if run.status == "failed":
        with suppress(Exception):  # any part of the run may be missing or broken
            calls = request_losses(run, run.learners.able()[0].node) if run.training.steps else {}
            results = gather_results(run.executor, calls, within_s=FAILED_S)
            return {name: result.mean() for name, result in results.items()}
    return {}

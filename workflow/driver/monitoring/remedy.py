"""Name a remedy for a predicted field that fails, if the run has evidence of the cause."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from transforms.fields import autoregressive_stage
from workflow.driver.planning.plan import Plan
from workflow.driver.planning.recipe import KEY, RELATIVE_NOISE, UNROLL
from workflow.ingest.assumption_check import CONSERVED, PERIODIC
from workflow.scoring.outcome import TIE, negligible_error
from workflow.scoring.symptoms import Symptom
from workflow.training.validation.validator import Validator

EVENT = "validation/remedy"
FEW_STEPS = 200
Losses = Mapping[str, Mapping[str, float]]


def likely_remedy(plan: Plan, validator: Validator, steps: int, losses: Losses) -> str:
    """Return advice after the final validation, whose "first" and "last" losses are given."""
    scores = validator.baselines.latest
    if scores is None or "mean" not in scores["baselines"]:  # it predicts no field
        return ""
    verdict = validator.rollouts.verdict
    error, baseline = scores["value"], min(scores["baselines"].values())
    has_learned = error < negligible_error(scores["metric"]) or TIE * error < baseline
    rollouts_fail = verdict is not None and verdict.fails
    if has_learned and not rollouts_fail:
        return ""
    if not has_learned and (advice := _for_training(plan, steps, losses)):
        return advice
    return " ".join(_for_rollouts(plan, validator)) if rollouts_fail else ""


def _for_training(plan: Plan, steps: int, losses: Losses) -> str:
    first, last = losses["first"]["total"], losses["last"]["total"]
    change = f"the validation loss from {first:.3g} to {last:.3g}"
    if not last <= first + (TIE - 1) * abs(first):
        rate = plan.config.learners.optimizer.get("lr")
        lower = f"{KEY}={rate / 10:g}" if isinstance(rate, int | float) else KEY
        return f"Training raised {change}. Try a lower learning rate: {lower}."
    if steps < FEW_STEPS and last < first - (TIE - 1) * abs(first):
        return f"Only {steps} steps lowered {change}. Train longer, with limits.steps_after_end."
    return ""


def _for_rollouts(plan: Plan, validator: Validator) -> Iterator[str]:
    """Offer each unused setting only for the symptom that it treats."""
    unused = validator.rollouts.unused
    against_noise = []
    window = autoregressive_stage(plan.chain)
    if window is not None and window.unroll == 1:
        against_noise.append(f"transforms.chain.{plan.chain.index(window)}.unroll={UNROLL}")
    if getattr(plan.model, "relative_noise", None) == 0:
        against_noise.append(f"learners.model.relative_noise={RELATIVE_NOISE}")
    treatments = {
        Symptom.EDGES: [override for override in unused if override.startswith(PERIODIC)],
        Symptom.DRIFT: [override for override in unused if override.startswith(CONSERVED)],
        Symptom.ROUGHNESS: against_noise,
    }
    for symptom, overrides in treatments.items():
        if overrides and symptom in validator.rollouts.symptoms:
            yield f"In the rollouts, {symptom}: train with {' '.join(overrides)}"

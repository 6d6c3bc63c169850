"""Name the likely remedy for a predicted field that loses to a baseline, or whose rollouts fail."""

from __future__ import annotations

from transforms.fields import autoregressive_stage
from workflow.driver.planning.plan import Plan
from workflow.driver.planning.recipe import KEY, RELATIVE_NOISE, UNROLL
from workflow.training.validation.validator import Validator

EVENT = "validation/remedy"
FEW_STEPS = 200
NO_GAIN = 0.95  # of a baseline's error
WEAK_GAIN = 0.75  # above it, the single step limits a rollout


def likely_remedy(plan: Plan, validator: Validator, steps: int) -> str:
    """Return advice after the final validation, or "" if the model needs none."""
    scores = validator.baselines.latest
    if scores is None or "mean" not in scores["baselines"]:  # it predicts no field
        return ""
    verdict = validator.rollouts.verdict
    error, baseline = scores["value"], min(scores["baselines"].values())
    has_learned = error < NO_GAIN * baseline
    if has_learned and not (verdict and verdict.fails):
        return ""
    if contradicted := validator.rollouts.domain.contradictions:
        return f"Correct {' and '.join(contradicted)}, which the data contradicts."
    if error < WEAK_GAIN * baseline:
        return _for_rollouts(plan, validator)
    return _for_one_step(plan, steps)


def _for_one_step(plan: Plan, steps: int) -> str:
    rate = plan.config.learners.optimizer.get("lr")
    lower = f"{KEY}={rate / 10:g}" if isinstance(rate, int | float) else KEY
    longer = "train for longer, with limits.steps_after_end"
    if steps < FEW_STEPS:
        return f"First {longer}. If the loss does not fall, try a lower learning rate: {lower}."
    advice = f"Try a lower learning rate: {lower}. If the loss was still falling, {longer}."
    window = autoregressive_stage(plan.chain)
    if window is not None and window.history == 1:
        advice += " If one output does not determine the next, raise NextStep's history."
    return advice


def _for_rollouts(plan: Plan, validator: Validator) -> str:
    overrides = [*validator.rollouts.domain.unused]
    window = autoregressive_stage(plan.chain)
    if window is not None and window.unroll == 1:
        overrides.append(f"transforms.chain.{plan.chain.index(window)}.unroll={UNROLL}")
    if getattr(plan.model, "relative_noise", None) == 0:
        overrides.append(f"learners.model.relative_noise={RELATIVE_NOISE}")
    if overrides:
        return f"For longer rollouts, train with {' '.join(overrides)}"
    return "For longer rollouts, train on more or longer simulations, or raise NextStep's unroll."

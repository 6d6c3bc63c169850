"""Say what a learner sends in each step, and warn if stating f would save most of it."""

from __future__ import annotations

import logging

from workflow.averaging.traits import RuleTraits
from workflow.driver.planning.plan import Plan
from workflow.runtime.memory import MIB

log = logging.getLogger(__name__)


def assumed_faults(plan: Plan) -> int:
    """Return the number of Byzantine learners against which the aggregation is guarded."""
    reducer, count = plan.config.reducer, plan.config.learners.count
    if reducer.votes:
        return reducer.assumed_byzantine(count)
    return RuleTraits.of(plan.rule).faults_among(count)


def gradients_sent(plan: Plan, faults: int) -> float:
    """Return how many gradients the busiest learner sends in a step of the direct all-reduce.

    With voting this is an upper bound: the other voters of a micro-batch do not receive it.
    """
    reducer, count = plan.config.reducer, plan.config.learners.count
    own = -(-plan.gradients // count)
    if plan.reducer_ranks:
        return own * reducer.replicas
    replicas = min(count, faults + 1)  # of each chunk
    if not RuleTraits.of(plan.rule).is_divisible:  # one aggregator sends the whole update
        return own * (replicas - 1) + count - 1
    weights = count - 1 if reducer.sends == "weights" else 0
    return (own * replicas * (count - 1) + count - 1 + weights) / count


def describe_traffic(plan: Plan, gradient_bytes: int) -> list[str]:
    """Return a line, or none if no whole gradients travel. An unknown size is 0."""
    sent = gradients_sent(plan, assumed_faults(plan))
    if not sent or plan.config.learners.stages:
        return []
    amount = f"{sent:.1f} gradients"
    if gradient_bytes:
        amount = f"{sent * gradient_bytes / MIB:.4g} MiB ({amount})"
    before = "" if plan.compression is None else ", before compression"
    return [f"traffic: a learner sends about {amount} per step{before}"]


def check_traffic(plan: Plan) -> None:
    """Warn if most of the traffic guards against faults that the config does not state."""
    reducer = plan.config.reducer
    of_rule = None if reducer.votes else RuleTraits.of(plan.rule).tolerated_faults
    faults = assumed_faults(plan)
    sent, least = gradients_sent(plan, faults), gradients_sent(plan, 1)
    if reducer.max_byzantine is None and of_rule is None and sent > 2 * least:
        log.warning(
            "Without reducer.max_byzantine, the run guards against %d Byzantine learners, so a "
            "learner sends %.1f gradients per step. State how many you expect: with "
            "reducer.max_byzantine=1, it sends %.1f.",
            *(faults, sent, least),
        )

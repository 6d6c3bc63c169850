"""Coordinate training steps in which r learners compute each micro-batch and vote on the result.

    agree on weights -> assign -> collect ballots -> one gradient per micro-batch -> aggregate

Ballots that arrive after the decision still count as evidence. The driver receives only digests,
and only the winning gradients are transferred. The counting itself is in `workflow.votes`.

    coordinator   calls the learners, and handles their replies, failures and timeouts
    step_vote     the state and the result of one step's vote
    assignment    who computes which micro-batch
    approximate   majorities within a tolerance, for mixed hardware
    faults        the evidence against learners, and their exclusion
"""

from workflow.training.voting.approximate import Compare
from workflow.training.voting.coordinator import LEAST_S, VoteCoordinator
from workflow.training.voting.step_vote import VoteResult, micro_batch_name

__all__ = ["LEAST_S", "Compare", "VoteCoordinator", "VoteResult", "micro_batch_name"]

"""Majority voting on gradients: several learners compute the same micro-batch and must agree.
This package assigns the groups, counts ballots and excludes Byzantine workers. It does no I/O;
`workflow.training.voting` and `benchmarks.simulators.voting` drive it.
"""

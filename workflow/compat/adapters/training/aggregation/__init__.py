"""Aggregation of the gradients of a training step into one update, on a single reducer, sharded
across reducers or replicated for verification. The rules that reducers apply are in
`learners.reducers`.
"""

"""Integration tests of `workflow.compat.adapters.training.aggregation`."""

"""Unit tests of `workflow.compat.adapters.training.aggregation`."""

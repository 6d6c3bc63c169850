"""Integration tests of `workflow.aggregation`."""

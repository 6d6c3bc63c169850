"""Unit tests of `workflow.aggregation`."""

"""Integration tests of `workflow._legacy.aggregation`."""

"""Unit tests of `workflow._legacy.aggregation`."""

"""Integration tests of runs with reducers."""

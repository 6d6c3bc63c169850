"""Integration tests of `workflow.utils`."""

"""Integration tests of `workflow.runtime`."""

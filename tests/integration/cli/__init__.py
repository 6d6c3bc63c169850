"""Integration tests of `workflow.cli`."""

"""Integration tests of `workflow.jobs`."""

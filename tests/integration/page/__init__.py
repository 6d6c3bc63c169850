"""Integration tests of `workflow.page`."""

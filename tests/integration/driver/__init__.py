"""Integration tests of `workflow.driver`."""

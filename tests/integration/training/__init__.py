"""Integration tests of `workflow.training`."""

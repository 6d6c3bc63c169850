"""Integration tests of `workflow.system`."""

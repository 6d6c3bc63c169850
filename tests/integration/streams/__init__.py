"""Integration tests of `workflow.streams`."""

"""Unit tests of `workflow.streams`."""

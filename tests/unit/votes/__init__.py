"""Unit tests of `workflow.votes`."""

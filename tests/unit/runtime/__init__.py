"""Unit tests of `workflow.runtime`."""

"""Unit tests of `workflow.cli`."""

"""Unit tests of `workflow.averaging`."""

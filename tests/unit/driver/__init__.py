"""Unit tests of `workflow.driver`."""

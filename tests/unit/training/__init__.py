"""Unit tests of `workflow.training`."""

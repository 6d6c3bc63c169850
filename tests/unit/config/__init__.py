"""Unit tests of `workflow.config`."""

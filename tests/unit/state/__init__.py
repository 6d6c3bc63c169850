"""Unit tests of `workflow.state`."""

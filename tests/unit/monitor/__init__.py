"""Unit tests of `workflow.monitor`."""

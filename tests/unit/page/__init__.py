"""Unit tests of `workflow.monitor.page`."""

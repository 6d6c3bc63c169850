"""Integration tests of `workflow.monitor.page`."""

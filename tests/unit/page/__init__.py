"""Unit tests of `workflow.page`."""

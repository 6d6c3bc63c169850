"""Integration tests of `workflow.ingest`."""

"""Unit tests of `workflow.ingest`."""

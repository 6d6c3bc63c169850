"""Ingest in the calling process, for `check`, `evaluate`, `infer` and `validation.data`."""

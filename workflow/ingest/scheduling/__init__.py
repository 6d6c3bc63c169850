"""The driver's side of ingest: who reads which box, and what became of it."""

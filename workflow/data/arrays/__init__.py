"""Arrays: their storage, digests, statistics and partial reads."""

"""Append-only Zarr archives that record a stream and can be read while they grow."""

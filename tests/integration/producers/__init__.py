"""Integration tests of `producers`."""

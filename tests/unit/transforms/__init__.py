"""Unit tests of `transforms`."""

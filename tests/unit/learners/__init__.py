"""Unit tests of `learners`."""

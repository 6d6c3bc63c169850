"""Unit tests of `learners.reducers`."""

"""Tests with real processes, streams and Ray."""

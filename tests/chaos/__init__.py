"""Tests that kill processes and nodes during a run."""

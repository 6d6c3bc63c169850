"""Evaluate and export the checkpoints of a finished run."""

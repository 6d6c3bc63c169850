"""Processes: their start and end, helpers that serve one object, their channel, and signals."""

"""Processes: helpers that serve one object, their channel, signals, and exit with the parent."""

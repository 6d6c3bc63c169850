"""Describe a simulation's output and suggest a config for it."""

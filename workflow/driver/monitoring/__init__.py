"""Measure a running run, and act on its diagnosis."""

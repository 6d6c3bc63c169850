"""Rehearse real faults against a run, and score what was detected and what was lost."""

"""The commands that only pass their arguments on."""

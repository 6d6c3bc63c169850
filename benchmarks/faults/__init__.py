"""Trials that kill producers, ranks and readers at seeded times."""

"""Ordinary features in seeded combinations."""

"""Layers, losses and distances from which the built-in models are made."""

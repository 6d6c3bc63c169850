"""Tests of the simulation against theory and other codes."""

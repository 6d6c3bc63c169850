"""One conformance suite per interface, run on every implementation."""

"""Helpers shared by the tests: small runs, synthetic streams and faulty plug-ins."""

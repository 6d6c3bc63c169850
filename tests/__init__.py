"""The test suite, grouped by kind and then like the source."""

"""One simulation that is too large to store."""

"""Save a run while it trains and when it ends, and continue it."""

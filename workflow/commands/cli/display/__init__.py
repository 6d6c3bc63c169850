"""What a run prints while it trains and when it ends."""

"""Speed and robustness of gradient aggregation and voting."""

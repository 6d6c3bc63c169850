"""Model quality, forgetting, and the cost of replay and of a training step."""

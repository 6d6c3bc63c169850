"""Send a run's metrics to experiment trackers. Each follows the journal in its own process."""

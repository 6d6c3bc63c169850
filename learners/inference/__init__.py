"""What a `Surrogate` needs to load and run a trained model."""

"""Store samples, and turn them into the tensors that a model takes."""

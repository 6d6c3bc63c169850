"""A learner's gradients, buffers and optimizer state as flat vectors and arrays."""

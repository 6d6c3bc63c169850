"""Start the learners, keep their weights equal, and replace those that fail."""

"""Small pictures of predictions, as a run journals them for its page."""

"""The machinery of a run. The public API is in `billow`, and the architecture page has a map."""

"""Scores and the data that they are taken on, shared by validation and `billow evaluate`."""

"""Recordings on disk: series of files, their order, and checks of their integrity and format."""

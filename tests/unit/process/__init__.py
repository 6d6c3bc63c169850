"""Tests of helper processes and their channel."""

"""Tests of billow.dataset."""

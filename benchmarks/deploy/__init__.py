"""Benchmarks of large models in pipeline stages and of deployed models."""

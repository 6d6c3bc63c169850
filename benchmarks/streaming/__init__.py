"""Throughput, memory use and correctness of streams and recordings."""

"""Helpers shared by the benchmarks: timing, result tables, arguments and subprocesses."""

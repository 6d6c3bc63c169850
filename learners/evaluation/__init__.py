"""Evaluation of a trained model for `billow evaluate` and the benchmarks: predictors and
baselines, error metrics, and tables and plots by flow region and by time.
"""

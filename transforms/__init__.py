"""Stages of the transform chain, which turns a frame into a training sample, and the running
normaliser. A config names the ones that a run uses.
"""

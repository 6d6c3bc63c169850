"""Stages of the transform chain, which turns a frame into a training sample, and the running
normaliser. `workflow` loads them by the names given in a config.
"""

from workflow import compat

compat.install(__name__)
